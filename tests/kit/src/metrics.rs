//! Parses exported metrics, and checks that `docs/metrics.md` lists them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
    path::Path,
};

use netmanager_api::metrics::Family;

/// The samples by family, each series with its labels.
pub type Families = BTreeMap<String, Vec<(String, f64)>>;

/// The value of each series in a scrape's HTTP response; `None` unless that is a success.
#[must_use]
pub fn samples(response: &str) -> Option<BTreeMap<String, f64>> {
    let (_, body) = response
        .strip_prefix("HTTP/1.1 200 OK")?
        .split_once("\r\n\r\n")?;
    let lines = body.lines().filter(|line| !line.starts_with('#'));
    let pairs = lines.map(|line| line.rsplit_once(' '));
    pairs
        .map(|pair| Some((pair?.0.to_owned(), pair?.1.parse().ok()?)))
        .collect()
}

/// Parses Prometheus exposition format 0.0.4. The error names the offending line.
pub fn parse(text: &str) -> Result<Families, String> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let mut families = Families::new();
    let (mut current, mut is_histogram) = (String::new(), false);
    let mut seen = BTreeSet::new();
    for line in text.lines() {
        let wrong = |what: &str| format!("{what}: {line}");
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').ok_or_else(|| wrong("no help"))?;
            if help.is_empty() || families.contains_key(name) {
                return Err(wrong("empty or repeated"));
            }
            families.insert(name.to_owned(), Vec::new());
            current = name.to_owned();
            continue;
        }
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').ok_or_else(|| wrong("no type"))?;
            let fits = match kind {
                "counter" => name.ends_with("_total"),
                "gauge" | "histogram" => !name.ends_with("_total"),
                _ => false,
            };
            if name != current || !fits {
                return Err(wrong("a type that does not fit"));
            }
            is_histogram = kind == "histogram";
            continue;
        }
        let (series, value) = line.rsplit_once(' ').ok_or_else(|| wrong("no value"))?;
        let value = value.parse().map_err(|_| wrong("no number"))?;
        let (name, labels) = series.split_once('{').ok_or_else(|| wrong("no labels"))?;
        let mut rest = labels.strip_suffix('}').ok_or_else(|| wrong("no brace"))?;
        loop {
            let (label, after) = rest.split_once("=\"").ok_or_else(|| wrong("no label"))?;
            if !is_name(label) {
                return Err(wrong("a bad label"));
            }
            let mut escaped = false;
            let end = after.find(|c| {
                let ends = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                ends
            });
            rest = &after[end.ok_or_else(|| wrong("no end of a value"))? + 1..];
            match rest.strip_prefix(',') {
                Some(more) => rest = more,
                None if rest.is_empty() => break,
                None => return Err(wrong("something after a value")),
            }
        }
        let end = name.strip_prefix(current.as_str());
        let belongs = match end {
            Some("_bucket" | "_sum" | "_count") => is_histogram,
            Some("") => !is_histogram,
            _ => false,
        };
        if !is_name(name) || !belongs || !seen.insert(series.to_owned()) {
            return Err(wrong("a series of another family, or twice"));
        }
        let samples = families
            .get_mut(&current)
            .ok_or_else(|| wrong("no family"))?;
        samples.push((series.to_owned(), value));
    }
    Ok(families)
}

/// Asserts that the table under `heading` names every family and no other, and that `text` has them in this order.
pub fn check_page(heading: &str, families: &[Family], text: &str) {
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
