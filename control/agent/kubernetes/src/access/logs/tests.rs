use weft_agent_driver::Status;

use super::*;
use crate::{api::fake_api, cluster::instance_pods::example};

struct Call {
    pub pods: watch::Sender<InstancePods>,
    statuses: watch::Sender<Statuses>,
    frames: mpsc::Receiver<Frame>,
    done: tokio::task::JoinHandle<Result<i32, String>>,
}

/// Asks for the log of the example instance, whose pod is web-a.
fn call(client: Client, query: LogsQuery) -> Call {
    let (id, pod) = example("web-a");
    let pods = watch::Sender::new(InstancePods::from([(id.clone(), pod)]));
    let serving = Status::new("", State::Serving, "");
    let statuses = watch::Sender::new(Statuses::from([(id.clone(), serving)]));
    let logs = PodLogs {
        client,
        pods: pods.subscribe(),
        statuses: statuses.subscribe(),
    };
    let (to, frames) = mpsc::channel(8);
    Call {
        pods,
        statuses,
        frames,
        done: tokio::spawn(logs.stream(id, query, to)),
    }
}

impl Call {
    async fn output(&mut self) -> String {
        match self.frames.recv().await {
            Some(Frame::Output(text)) => String::from_utf8(text.to_vec()).unwrap(),
            other => panic!("{other:?}"),
        }
    }
}

/// Answers each request with its own path and query.
fn echo() -> Client {
    fake_api::client(|uri| (200, uri.to_owned()))
}

#[tokio::test]
async fn the_options_reach_the_container_of_the_service() {
    let query = LogsQuery {
        previous: true,
        tail: Some(u64::MAX),
        ..LogsQuery::default()
    };
    let mut call = call(echo(), query);
    assert_eq!(call.frames.recv().await, Some(Frame::Taken));
    let uri = call.output().await;
    for wanted in [
        "/namespaces/shop/pods/web-a/log?",
        "container=web",
        "previous=true",
        "tailLines=9223372036854775807",
    ] {
        assert!(uri.contains(wanted), "{uri}");
    }
    assert_eq!(call.done.await.unwrap(), Ok(0));
}

#[tokio::test]
async fn a_refusal_comes_in_the_words_of_kubernetes() {
    let client = fake_api::client(|_| (400, "container is waiting to start".to_owned()));
    let mut call = call(client, LogsQuery::default());
    assert_eq!(call.frames.recv().await, None);
    let error = call.done.await.unwrap().unwrap_err();
    assert!(
        error.ends_with("shop/web-a: container is waiting to start"),
        "{error}"
    );
}

#[tokio::test]
async fn following_outlasts_containers_and_pods_and_ends_with_the_instance() {
    let query = LogsQuery {
        follow: true,
        tail: Some(1),
        ..LogsQuery::default()
    };
    let mut call = call(echo(), query);
    assert_eq!(call.frames.recv().await, Some(Frame::Taken));
    assert!(call.output().await.contains("tailLines=1"));
    for (name, restarts) in [("web-a", 1), ("web-b", 1)] {
        let (id, pod) = example(name);
        call.pods
            .send_replace([(id, InstancePod { restarts, ..pod })].into());
        let uri = call.output().await;
        assert!(uri.contains(name) && uri.contains("follow=true"), "{uri}");
        assert!(!uri.contains("tailLines"), "{uri}");
    }
    call.statuses.send_replace(Statuses::new());
    assert_eq!(call.frames.recv().await, None);
    assert_eq!(call.done.await.unwrap(), Ok(0));
}
