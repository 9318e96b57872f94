//! The notes of a conversion, and the bound on its work.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use control_model::{
    goal::size::{MAX_ERRORS, MAX_EXPANDED_BYTES},
    text::{printable, shortened},
};

use crate::input::{Input, Options, Origin};

/// Bytes that a conversion may read or copy. References multiply a file as aliases do, and a value is handled several times.
const MAX_WORK: usize = 8 * MAX_EXPANDED_BYTES;
const MAX_REASON_BYTES: usize = 600;
const ALLOW_LOSSES: &str = " (--allow-losses goes on without it)";
/// The reason for fields whose loss nobody notices.
pub(crate) const HARMLESS: &str = "left out; it does not affect how the application runs";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing is lost.
    Info,
    Changed,
    Dropped,
    Refused,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Info => "note",
            Self::Changed => "changed",
            Self::Dropped => "dropped",
            Self::Refused => "refused",
        })
    }
}

/// The fate of a field that is not carried over as it is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    pub file: String,
    /// From 1; 0 for the whole file.
    pub line: u64,
    /// As in `services.web.ports[0]` or `Deployment/web.spec.paused`.
    pub field: String,
    pub severity: Severity,
    pub reason: String,
}

/// One line for each note. Notes about the same key of a file, with the same reason, share a line, and so do all harmless ones.
#[must_use]
pub fn summary(notes: &[Note]) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<&Note>> = BTreeMap::new();
    let (harmless, notes): (Vec<_>, Vec<_>) = notes.iter().partition(|it| it.reason == HARMLESS);
    let keys = harmless
        .iter()
        .map(|it| printable(it.field.rsplit('.').next().unwrap_or_default()));
    let keys = Vec::from_iter(keys.collect::<BTreeSet<_>>()).join(", ");
    let harmless = (!keys.is_empty()).then(|| {
        format!(
            "note: left out, without effect on how the application runs: {}",
            shortened(&keys, MAX_REASON_BYTES)
        )
    });
    for note in notes {
        // Each refusal names its own service.
        let key = match note.severity {
            Severity::Refused => Some(&*note.field),
            _ => note.field.rsplit('.').next(),
        };
        groups
            .entry((&note.file, key, note.severity, &note.reason))
            .or_default()
            .push(note);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| (group[0].severity, group[0]));
    let line = |group: Vec<&Note>| {
        let Note {
            file,
            line,
            field,
            severity,
            reason,
        } = group[0];
        let line = if *line == 0 {
            String::new()
        } else {
            format!(":{line}")
        };
        let others: Vec<_> = group[1..].iter().map(|it| it.line.to_string()).collect();
        let others = match others.len() {
            0 => String::new(),
            1 => format!(" (also line {})", others[0]),
            _ => format!(" (also lines {})", others.join(", ")),
        };
        let parts = [
            &severity.to_string(),
            &format!("{file}{line}"),
            field,
            reason,
        ];
        let parts: Vec<_> = parts
            .into_iter()
            .filter(|it| !it.is_empty())
            .map(|it| printable(it))
            .collect();
        parts.join(": ") + &others
    };
    harmless
        .into_iter()
        .chain(groups.into_iter().map(line))
        .collect()
}

/// The fields that prevent a conversion.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Refused(pub Vec<Note>);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown, more) = self.0.split_at(self.0.len().min(MAX_ERRORS));
        let mut lines = summary(shown);
        if !more.is_empty() {
            lines.push(format!("and {} more", more.len()));
        }
        if shown.iter().all(|it| it.severity != Severity::Refused) {
            lines.push(
                "--strict refuses these losses: remove the fields, or leave --strict out"
                    .to_owned(),
            );
        }
        f.write_str(&lines.join("\n"))
    }
}

#[derive(Default)]
pub(crate) struct Report {
    notes: RefCell<BTreeSet<Note>>,
    has_refusal: Cell<bool>,
    work: Cell<usize>,
    allows_losses: bool,
}

impl Report {
    pub(crate) fn new(allows_losses: bool) -> Self {
        Self {
            allows_losses,
            ..Self::default()
        }
    }

    /// Reports a loss that stops the application or leaves data behind.
    pub(crate) fn add_fatal(&self, origin: &Origin, reason: &str) {
        match self.allows_losses {
            true => self.add(Severity::Dropped, origin, reason),
            false => {
                let reason = shortened(reason, MAX_REASON_BYTES - ALLOW_LOSSES.len() - 8);
                self.add(
                    Severity::Refused,
                    origin,
                    &format!("{reason}{ALLOW_LOSSES}"),
                );
            }
        }
    }

    pub(crate) fn add(&self, severity: Severity, origin: &Origin, reason: &str) {
        if self.spend(origin, reason.len()) {
            self.insert(severity, origin, reason);
        }
    }

    fn insert(&self, severity: Severity, origin: &Origin, reason: &str) {
        self.has_refusal
            .set(self.has_refusal() || severity == Severity::Refused);
        self.notes.borrow_mut().insert(Note {
            file: origin.file.name.clone(),
            line: origin.line,
            field: origin.path.to_string(),
            severity,
            reason: shortened(reason, MAX_REASON_BYTES).into_owned(),
        });
    }

    /// Refuses the files as a whole, in the name of the first.
    pub(crate) fn refuse_all(&self, inputs: &[Input], reason: &str) {
        self.add(
            Severity::Refused,
            &inputs.first().map(Origin::of).unwrap_or_default(),
            reason,
        );
    }

    pub(crate) fn has_refusal(&self) -> bool {
        self.has_refusal.get()
    }

    /// Counts work. Past the limit it refuses the conversion, and returns false from then on.
    pub(crate) fn spend(&self, origin: &Origin, bytes: usize) -> bool {
        let before = self.work.replace(self.work.get().saturating_add(bytes));
        let is_within = self.work.get() <= MAX_WORK;
        if !is_within && before <= MAX_WORK {
            let reason =
                "the input is too large with its references expanded: split the application";
            self.insert(Severity::Refused, origin, reason);
        }
        is_within
    }

    pub(crate) fn finish(self, options: &Options) -> Result<Vec<Note>, Refused> {
        let least = match options.strict && !self.has_refusal() {
            true => Severity::Changed,
            false => Severity::Refused,
        };
        let notes = self.notes.into_inner().into_iter();
        let (refused, notes): (Vec<_>, _) = notes.partition(|it| it.severity >= least);
        if refused.is_empty() {
            Ok(notes)
        } else {
            Err(Refused(refused))
        }
    }
}
