//! Lists the clusters that cannot take an instance.

use control_model::text::grouped_refusals;

/// Distinct refusals that are shown for one slot.
const MAX_LINES: usize = 10;

/// The first lines of [`grouped_refusals`].
pub fn lines<'a>(clusters: impl Iterator<Item = (&'a str, &'a [String])>) -> Vec<String> {
    let mut lines = grouped_refusals(clusters);
    let hidden = lines.len().saturating_sub(MAX_LINES);
    lines.truncate(MAX_LINES);
    if hidden > 0 {
        lines.push(format!("and {hidden} more: -o json lists them"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
