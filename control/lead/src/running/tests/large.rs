//! Entries that take longer than a heartbeat: to send, to read, to write.

use super::*;

/// Write latency of a slow disk.
const WRITE: Duration = Duration::from_millis(350);
/// Bandwidth for large messages, bytes per millisecond.
const LINK: usize = 500;
/// Takes such a link longer than two heartbeats.
const LARGE: usize = 300_000;

/// A disk on which every write takes longer than a heartbeat, and not as long as a lease.
#[derive(Debug)]
struct SlowDisk;

impl fmt::Display for SlowDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a slow disk")
    }
}

impl Storage for SlowDisk {
    fn open(&self, builder: &Builder) -> Result<Database, DiskError> {
        Memory.open(builder)
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()> {
        Box::pin(async {
            sleep(WRITE).await;
            work();
        })
    }
}

/// A link that carries [`LINK`]; what is small passes what is large.
fn takes(message: &Message<'_>) -> Fate {
    match message.path {
        APPEND => {
            let time = u64::try_from(message.size / LINK).unwrap();
            Fate::Takes(Duration::from_millis(time))
        }
        _ => Fate::Arrives,
    }
}

/// A goal file of [`LARGE`] bytes.
fn large(name: &str) -> String {
    let words = vec!["x".repeat(LARGE / 3); 3].join(", ");
    let goal = GOAL.replace("NAME", name);
    goal.replace("/bin/true", &format!("/bin/true, {words}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_takes_longer_than_a_heartbeat_to_send_is_committed() {
    let group = Group::start(Arc::new(takes)).await;
    group.apply("a", &large("one")).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_whose_readers_take_longer_than_a_heartbeat_is_committed() {
    // They hear their leader with every attempt, and elect no other.
    let rule = |message: &Message<'_>| match takes(message) {
        Fate::Takes(time) => Fate::AnswerTakes(time),
        fate => fate,
    };
    let group = Group::start(Arc::new(rule)).await;
    group.apply("a", &large("one")).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_take_longer_than_a_heartbeat_to_write_are_committed() {
    let rule = Arc::new(|_: &Message<'_>| Fate::Arrives);
    let group = Group::on(&|_| Arc::new(SlowDisk), NAMES, rule).await;
    for name in ["one", "two", "three"] {
        group.apply("a", &large(name)).await;
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_was_away_gets_what_takes_longer_than_a_heartbeat_to_send() {
    let is_away = Arc::new(AtomicBool::new(true));
    let rule = {
        let is_away = is_away.clone();
        move |message: &Message<'_>| {
            let is_cut = message.from == "c" || message.to == "c";
            match is_cut && is_away.load(Ordering::Relaxed) {
                true => Fate::IsLost,
                false => takes(message),
            }
        }
    };
    let group = Group::start(Arc::new(rule)).await;
    for name in ["one", "two", "three", "four"] {
        group.apply("a", &large(name)).await;
    }
    is_away.store(false, Ordering::Relaxed);
    wait_until("c to catch up", LIMIT, async || {
        group.running[2].read(|base| base.applications().len()) >= 4
    })
    .await;
    group.end().await;
}
