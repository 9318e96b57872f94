//! The past lives only in replay: no code but `control-state` asks for a feature that every supported release has.

use std::process::Command;

use control_model::feature::{FLOOR, Feature};

#[test]
fn only_the_state_names_a_feature_up_to_the_floor() {
    let old = Feature::ALL.iter().filter(|it| it.level() <= FLOOR);
    let names = Vec::from_iter(old.map(|it| format!("{it:?}"))).join("|");
    let pattern = format!(r"\bFeature::({names}|\*|\{{)(\W|$)");
    let found = Command::new("grep")
        .args(["-rlE", "--include=*.rs", &pattern])
        .args(["cni", "control", "identity", "netmanager"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output();
    let files = String::from_utf8(found.unwrap().stdout).unwrap();
    let (state, others): (Vec<_>, Vec<_>) = files
        .lines()
        .partition(|it| it.starts_with("control/core/state/"));
    assert!(!state.is_empty(), "the search finds nothing");
    assert_eq!(others, [""; 0]);
}
