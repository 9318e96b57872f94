//! Lays out lists as tables.

use control_api::http::List;
pub(crate) use weft_explain::show::table::{age, or_dash, table};

/// A kind of thing that can be listed.
pub(crate) trait Rows {
    const HEADER: &'static [&'static str];
    /// True if the first column begins with a namespace.
    const IS_NAMESPACED: bool = false;
    /// One thing, column by column.
    fn row(&self) -> Vec<String>;
    /// The columns that `-o wide` appends.
    const WIDE_HEADER: &'static [&'static str] = &[];
    fn wide_row(&self) -> Vec<String> {
        Vec::new()
    }
    /// Warnings to print below the table.
    fn notes(&self) -> Vec<String> {
        Vec::new()
    }
    /// Lines on all things together, to print below those.
    fn summary(_all: &[Self]) -> Vec<String>
    where
        Self: Sized,
    {
        Vec::new()
    }
    /// Lines on the columns of `-o wide`, to print last.
    fn wide_notes(_all: &[Self]) -> Vec<String>
    where
        Self: Sized,
    {
        Vec::new()
    }
}

/// A list, and whether it may be stale.
pub(crate) fn list<T: Rows>(list: &List<T>) -> String {
    with_caveats(rows(&list.items), list)
}

pub(crate) fn wide_list<T: Rows>(list: &List<T>) -> String {
    let header = [T::HEADER, T::WIDE_HEADER].concat();
    let mut lines = vec![rows_with(&list.items, &header, |it| {
        [it.row(), it.wide_row()].concat()
    })];
    lines.extend(T::wide_notes(&list.items));
    with_caveats(lines.join("\n"), list)
}

/// A table and its notes.
pub(crate) fn rows<T: Rows>(items: &[T]) -> String {
    rows_with(items, T::HEADER, Rows::row)
}

fn rows_with<T: Rows>(items: &[T], header: &[&str], row: impl Fn(&T) -> Vec<String>) -> String {
    let mut text = if items.is_empty() {
        "nothing there".to_owned()
    } else {
        table(header, items.iter().map(row))
    };
    let notes = items.iter().flat_map(Rows::notes);
    for note in notes.chain(T::summary(items)) {
        text += &format!("\n{note}");
    }
    text
}

pub(super) fn with_caveats<T>(mut text: String, list: &List<T>) -> String {
    for warning in &list.warnings {
        text += &format!("\nwarning: {warning}");
    }
    if list.stale {
        text += &format!("\n({}: newer changes may be missing)", age(list.age_ms));
    }
    text
}
