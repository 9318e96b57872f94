//! Checks that `docs/metrics.md` lists a daemon's metrics. Every daemon's tests include this file.

use std::{fmt::Write, fs, path::Path};

use netmanager_api::metrics::Family;

/// Asserts that the table under `heading` names every family and no other, and that `text` has them in this order.
pub(crate) fn check(heading: &str, families: &[Family], text: &str) {
    let mut rows = String::new();
    for family in families {
        let labels = family.labels.iter().map(|label| format!("`{label}`"));
        let labels = labels.collect::<Vec<_>>().join(", ");
        let _ = writeln!(
            rows,
            "| `{}` | {} | {labels} | {} |",
            family.name, family.kind, family.help
        );
    }
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let page = folders.find_map(|folder| fs::read_to_string(folder.join("docs/metrics.md")).ok());
    let page = page.expect("the page is there");
    let mut sections = page.split("\n## ");
    let section = sections.find(|section| section.starts_with(heading));
    let section = section.unwrap_or_else(|| panic!("docs/metrics.md has no heading {heading}"));
    let listed = section.split_inclusive('\n');
    let listed: String = listed.filter(|line| line.starts_with("| `weft_")).collect();
    assert_eq!(
        listed, rows,
        "docs/metrics.md should have exactly these rows under {heading}:\n{rows}"
    );
    let written = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let written: Vec<&str> = written.filter_map(|line| line.split(' ').next()).collect();
    let names: Vec<&str> = families.iter().map(|family| family.name).collect();
    assert_eq!(written, names, "every family is written, in this order");
}
