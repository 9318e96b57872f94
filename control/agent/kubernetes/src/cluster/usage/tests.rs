use serde_json::json;

use super::{super::instance_pods::example, *};
use crate::api::fake_api;

#[tokio::test]
async fn an_instance_has_the_rate_of_its_own_container() {
    let client = fake_api::client(|uri| {
        let path = "/apis/metrics.k8s.io/v1beta1/namespaces/shop/pods?";
        assert!(
            uri.starts_with(path) && uri.contains("labelSelector="),
            "{uri}"
        );
        let item = |name: &str, cpu: &str| {
            json!({ "metadata": { "name": name }, "window": "15s", "containers": [
                { "name": "proxy", "usage": { "cpu": "2" } }, { "name": "web", "usage": { "cpu": cpu, "memory": "2048Ki" } },
            ] })
        };
        let items = [item("web-a", "250000000n"), item("other", "1")];
        let list = json!({ "kind": "PodMetricsList", "apiVersion": "metrics.k8s.io/v1beta1", "metadata": {}, "items": items });
        (200, list.to_string())
    });
    let (id, pod) = example("web-a");
    let measured = measure(&client, &[(id.clone(), pod)].into()).await;
    assert_eq!(
        measured,
        (Rates::from([(id, (0.25, Some(2 << 20)))]), POLL_INTERVAL)
    );
}

#[tokio::test]
async fn a_cluster_without_the_api_is_asked_rarely_and_only_with_instances() {
    let pods = InstancePods::from([example("web-a")]);
    for (code, pods, pause) in [
        (404, &pods, ABSENT_INTERVAL),
        (404, &InstancePods::new(), POLL_INTERVAL),
        (503, &pods, POLL_INTERVAL),
    ] {
        let client = fake_api::client(move |_| (code, "no".to_owned()));
        assert_eq!(
            measure(&client, pods).await,
            (Rates::new(), pause),
            "{code}"
        );
    }
}

#[test]
fn a_counter_advances_at_the_last_rate_and_goes_with_its_reading() {
    let (id, start, seconds) = (example("web-a").0, Instant::now(), Duration::from_secs);
    let mut counters = PodMetrics::default();
    counters.set([(id.clone(), (0.5, None))].into(), start);
    counters.set([(id.clone(), (2.0, None))].into(), start + seconds(10));
    assert_eq!(counters.read(start + seconds(12))[&id], seconds(9));
    counters.set(Rates::new(), start + seconds(20));
    assert!(counters.read(start + seconds(20)).is_empty());
}

#[test]
fn only_a_possible_quantity_is_a_rate() {
    for (text, wanted) in [("0", 0.0), ("2", 2.0), ("1500m", 1.5), ("500000u", 0.5)] {
        assert_eq!(cores(text), Some(wanted), "{text}");
    }
    for text in ["", "n", "-1", "NaN", "inf", "1e300", "1Gi"] {
        assert_eq!(cores(text), None, "{text}");
    }
}
