//! Real leads under faults for a short time; `cargo xtask faults` does it for longer.

use std::time::Duration;

use weft_tests::{binary, faults::Faults};

/// A fixed seed that is known to pass.
const SEED: u64 = 7;

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn clients_see_a_linearizable_history_of_leads_under_faults() {
    let weft = binary("weft");
    let data = tempfile::tempdir().unwrap();
    let faults = Faults {
        binaries: weft.parent().unwrap().to_owned(),
        data: data.path().to_owned(),
        seed: SEED,
        time: Duration::from_secs(30),
        rtt: Duration::ZERO,
    };
    let summary = faults.run();
    if summary.is_err() {
        // The directory holds the record of the failure.
        println!("kept: {}", data.keep().display());
    }
    let summary = summary.unwrap();
    println!("{summary}");
    assert!(
        summary.faults > 2 && summary.seen.answered > 100,
        "{summary}"
    );
}
