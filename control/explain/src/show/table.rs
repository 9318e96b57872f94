//! Tables, and their cells.

use comfy_table::{Table, presets};
use control_model::text::shortened;

/// Bytes of one line of a cell; `-o json` has all of it.
const CELL_BYTES: usize = 500;

pub fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header(header);
    let cell = |text: String| {
        let lines = text.lines().map(|line| shortened(line, CELL_BYTES));
        lines.collect::<Vec<_>>().join("\n")
    };
    table.add_rows(rows.into_iter().map(|row| row.into_iter().map(cell)));
    table.trim_fmt()
}

/// Formats a response's staleness.
pub fn age(age_ms: Option<u64>) -> String {
    match age_ms {
        Some(ms) => format!("as of {}.{} s ago", ms / 1_000, ms % 1_000 / 100),
        None => "of unknown age".to_owned(),
    }
}

pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_cell_is_cut_short() {
        let text = table(&["REASON"], [vec![format!("a{}z", "x".repeat(100_000))]]);
        assert!(text.len() < 2 * CELL_BYTES && text.ends_with('z'), "{text}");
    }
}
