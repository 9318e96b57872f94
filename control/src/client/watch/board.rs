//! Remembers the rows that a watch has printed, to suppress unchanged ones.

use std::collections::{BTreeMap, BTreeSet};

use crate::show::Rows;

#[derive(Debug, Default)]
pub(super) struct PrintedRows {
    rows: BTreeMap<String, Vec<String>>,
    /// The largest width of each column so far.
    widths: Vec<usize>,
}

impl PrintedRows {
    /// Renders the rows that a revision changed. `is_all` marks a full list, and `None` a deletion.
    pub(super) fn rows<T: Rows>(
        &mut self,
        changes: Vec<(String, Option<T>)>,
        is_all: bool,
    ) -> String {
        let is_first = self.widths.is_empty();
        let mut gone = BTreeSet::new();
        if is_all {
            gone.extend(self.rows.keys().cloned());
        }
        let mut rows = Vec::new();
        for (key, thing) in changes {
            gone.remove(&key);
            let Some(thing) = thing else {
                gone.insert(key);
                continue;
            };
            let row: Vec<_> = thing
                .row()
                .iter()
                .map(|it| it.replace('\n', ", "))
                .collect();
            let change = match self.rows.insert(key, row.clone()) {
                Some(before) if before == row => continue,
                Some(_) => "changed",
                None if is_first => "",
                None => "new",
            };
            rows.push((change, row));
        }
        for key in gone {
            let row = self.rows.remove(&key);
            rows.extend(row.map(|row| ("gone", row)));
        }
        let mut text = String::new();
        let header: Vec<_> = T::HEADER.iter().map(|it| (*it).to_owned()).collect();
        let header = is_first.then_some(("CHANGE", header));
        let rows: Vec<_> = header.into_iter().chain(rows).collect();
        self.widths.resize(T::HEADER.len(), 0);
        for (_, row) in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        for (change, row) in rows {
            let mut line = format!("{change:<7}");
            for (width, cell) in self.widths.iter().zip(&row) {
                line += &format!("  {cell:<width$}");
            }
            text += line.trim_end();
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Count(u32);

    impl Rows for Count {
        const HEADER: &'static [&'static str] = &["NAME", "READY"];

        fn row(&self) -> Vec<String> {
            vec!["web".to_owned(), self.0.to_string()]
        }
    }

    #[test]
    fn only_what_reads_otherwise_is_shown_also_when_everything_is_told_again() {
        let mut board = PrintedRows::default();
        let change = |key: &str, count: Option<u32>| (key.to_owned(), count.map(Count));
        let first = board.rows(vec![change("a", Some(0)), change("b", Some(10))], true);
        assert_eq!(
            first,
            "CHANGE   NAME  READY\n         web   0\n         web   10\n"
        );
        let same = board.rows(vec![change("a", Some(0))], false);
        assert_eq!(same, "");
        let next = board.rows(
            vec![
                change("b", None),
                change("a", Some(1)),
                change("c", Some(0)),
            ],
            false,
        );
        assert_eq!(
            next,
            "changed  web   1\nnew      web   0\ngone     web   10\n"
        );
        let anew = board.rows(vec![change("a", Some(1)), change("d", Some(2))], true);
        assert_eq!(anew, "new      web   2\ngone     web   0\n");
        assert_eq!(board.rows(vec![change("x", None)], false), "");
    }
}
