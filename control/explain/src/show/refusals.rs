//! Lists the clusters that cannot take an instance.

use std::collections::BTreeMap;

use control_model::text::listed;

/// Distinct refusals that are shown for one slot.
const MAX_LINES: usize = 10;

/// One line for the clusters that fail the same constraints, as in `edge, fog: tier is not cloud`.
pub fn lines<'a>(clusters: impl Iterator<Item = (&'a str, &'a [String])>) -> Vec<String> {
    let mut groups: BTreeMap<&[String], Vec<&str>> = BTreeMap::new();
    for (cluster, reasons) in clusters {
        groups.entry(reasons).or_default().push(cluster);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by(|a, b| a.1.cmp(&b.1));
    let line = |(reasons, clusters): &(&[String], Vec<&str>)| {
        format!(
            "{}: {}",
            listed(clusters.iter().copied()),
            reasons.join(", ")
        )
    };
    let mut lines: Vec<_> = groups.iter().take(MAX_LINES).map(line).collect();
    let hidden: usize = groups.iter().skip(MAX_LINES).map(|it| it.1.len()).sum();
    if hidden > 0 {
        lines.push(format!("and {hidden} more: -o json lists them"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_refusals_share_a_line_and_a_long_list_is_cut_short() {
        let mut clusters: BTreeMap<_, _> = (10..22)
            .map(|n| (format!("c{n}"), vec![format!("cpu {n}m free")]))
            .collect();
        for name in ["a", "z"] {
            clusters.insert(name.to_owned(), vec!["lost".to_owned(), "tier".to_owned()]);
        }
        let lines = lines(clusters.iter().map(|(name, why)| (&**name, &**why)));
        assert_eq!(lines[..2], ["a, z: lost, tier", "c10: cpu 10m free"]);
        assert_eq!(lines[MAX_LINES..], ["and 3 more: -o json lists them"]);
    }
}
