//! Finds commas that were meant as part of a value. In braces and brackets, YAML ends an unquoted value at a comma.
//!
//! `{ HOSTS: a,b }` has a second key `b` without a colon, which nobody means: an error. `[run, --hosts=a,b]` is a
//! valid list of three, so it only earns a warning.

use std::ops::{ControlFlow, Range};

use serde_saphyr::granit_parser::Event;

use super::walk::{Step, walk};
use crate::{
    goal::{GoalError, GoalErrors, errors::ErrorList, size::MAX_ERRORS},
    text::shortened,
};

/// Bytes of a value that a message quotes.
const QUOTED_BYTES: usize = 80;

/// An unquoted value in braces, with the keys without a colon that follow it.
struct Value {
    key: String,
    line: u64,
    bytes: Range<usize>,
    /// The path of its mapping and the first such key, once there is one.
    split: Option<(String, String)>,
}

pub(super) struct Commas<'a> {
    text: &'a str,
    value: Option<Value>,
    /// Whether the next event is the empty value of a key without a colon.
    skips_next: bool,
    errors: ErrorList,
}

impl<'a> Commas<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self {
            text,
            value: None,
            skips_next: false,
            errors: ErrorList::default(),
        }
    }

    pub(super) fn see(&mut self, step: &Step<'_, '_>) {
        if std::mem::take(&mut self.skips_next) {
            return;
        }
        if let (Some(value), Some((key, _))) = (&mut self.value, step.event.scalar()) {
            let rest = self.text.get(step.bytes().end..).unwrap_or_default();
            if !rest.trim_start().starts_with(':') {
                value.bytes.end = step.bytes().end;
                let split = || (step.parent_path(), key.to_owned());
                value.split.get_or_insert_with(split);
                self.skips_next = true;
                return;
            }
        }
        self.end_value();
        let mapping = step.levels.last().filter(|it| it.is_mapping && it.is_flow);
        if let Some(mapping) = mapping.filter(|_| !step.is_key() && step.is_plain(self.text)) {
            self.value = Some(Value {
                key: mapping.key.to_string(),
                line: step.line(),
                bytes: step.bytes(),
                split: None,
            });
        }
    }

    fn end_value(&mut self) {
        let Some(value) = self.value.take() else {
            return;
        };
        let Some((mapping, stray)) = &value.split else {
            return;
        };
        let whole = self.text.get(value.bytes).unwrap_or_default();
        let [key, whole, stray] = [&*value.key, whole, stray].map(|it| shortened(it, QUOTED_BYTES));
        let message = format!(
            "in braces a comma ends the value: write {key}: {whole:?} with quotes, or `{stray}:` with a colon if that is a key"
        );
        let path = format!("{mapping}.{key}");
        self.errors
            .push(path.trim_start_matches('.'), value.line, &message);
    }

    pub(super) fn finish(mut self) -> Result<(), GoalErrors> {
        self.end_value();
        self.errors.finish()
    }
}

/// False if [`Commas`] can find nothing: there are no braces, or a key with its colon follows every comma.
pub(super) fn may_split(text: &str) -> bool {
    let begins_with_key = |rest: &str| {
        let is_letter = |it: char| it.is_ascii_alphanumeric() || it == '_';
        let after = rest.trim_start_matches(' ').trim_start_matches(is_letter);
        after.starts_with(": ")
    };
    text.contains('{') && !text.split(',').skip(1).all(begins_with_key)
}

/// Warnings about commands in brackets that have a comma without a blank among commas with one.
#[must_use]
pub fn split_arguments(text: &str) -> Vec<GoalError> {
    let mut warnings = Vec::new();
    // Of the current list: its last item and whether that is unquoted, whether a comma had a blank, the first without.
    let (mut last, mut is_spaced, mut split) = (None::<(Range<usize>, bool)>, false, None);
    walk(text, |step| {
        let is_argument = matches!(step.event, Event::Scalar(..))
            && matches!(step.levels, [.., owner, list] if matches!(&*owner.key, "command" | "entrypoint" | "args") && list.is_flow && !list.is_mapping);
        if !is_argument {
            warnings.extend(split.take().filter(|_| is_spaced));
            (last, is_spaced) = (None, false);
        } else {
            let (bytes, is_plain) = (step.bytes(), step.is_plain(text));
            if let Some((before, was_plain)) = last.replace((bytes.clone(), is_plain)) {
                let is_tight = text.get(before.end..bytes.start) == Some(",");
                is_spaced |= !is_tight;
                if is_tight && was_plain && is_plain && split.is_none() {
                    let both = shortened(&text[before.start..bytes.end], QUOTED_BYTES);
                    let message = format!(
                        "{both} is two arguments: put it in quotes if it is one, or a space after the comma"
                    );
                    split = Some(GoalError::new(&step.parent_path(), step.line(), &message));
                }
            }
        }
        match warnings.len() < MAX_ERRORS {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    });
    warnings
}
