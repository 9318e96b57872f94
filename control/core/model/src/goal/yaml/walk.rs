//! Walks the events of a YAML text and knows the field that each belongs to. Aliases are not expanded.

use std::{
    borrow::Cow,
    ops::{ControlFlow, Range},
};

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Span, StructureStyle};

use crate::text::shortened;

/// Bytes of a key in a path.
const KEY_BYTES: usize = 64;

/// An open list or mapping.
pub(super) struct Level<'a> {
    pub(super) is_mapping: bool,
    /// Whether it is written in brackets or braces.
    pub(super) is_flow: bool,
    /// The nodes that have begun in it; keys count.
    children: usize,
    /// The latest key.
    pub(super) key: Cow<'a, str>,
}

/// An event, and the collections around it.
pub(super) struct Step<'s, 'a> {
    pub(super) event: &'s Event<'a>,
    pub(super) span: Span,
    pub(super) levels: &'s [Level<'a>],
}

impl Step<'_, '_> {
    pub(super) fn line(&self) -> u64 {
        self.span.start.line() as u64
    }

    pub(super) fn bytes(&self) -> Range<usize> {
        self.span.start.byte_offset().unwrap_or(0)..self.span.end.byte_offset().unwrap_or(0)
    }

    pub(super) fn is_key(&self) -> bool {
        let parent = self.levels.last();
        self.event.is_node() && parent.is_some_and(|it| it.is_mapping && it.children % 2 == 1)
    }

    /// Whether it is a scalar without quotes that stands in `text`; a value that is left out does not.
    pub(super) fn is_plain(&self, text: &str) -> bool {
        let Some((value, ScalarStyle::Plain)) = self.event.scalar() else {
            return false;
        };
        let written = text.get(self.bytes()).unwrap_or_default();
        let first = value.chars().next();
        first.is_some_and(|first| written.starts_with(first))
    }

    /// The field, as in `spec.services[1].name`. A key has the path of its value.
    pub(super) fn path(&self) -> String {
        path(self.levels)
    }

    /// The path of the collection that holds it.
    pub(super) fn parent_path(&self) -> String {
        path(&self.levels[..self.levels.len().saturating_sub(1)])
    }
}

fn path(levels: &[Level<'_>]) -> String {
    let part = |level: &Level<'_>| match level.is_mapping {
        true => format!(".{}", shortened(&level.key, KEY_BYTES)),
        false => format!("[{}]", level.children.saturating_sub(1)),
    };
    let path: String = levels.iter().map(part).collect();
    path.trim_start_matches('.').to_owned()
}

/// Visits events until `visit` breaks. A syntax error ends the walk silently: deserialisation reports it.
pub(super) fn walk<'a, T>(
    text: &'a str,
    mut visit: impl FnMut(&Step<'_, 'a>) -> ControlFlow<T>,
) -> Option<T> {
    let mut levels: Vec<Level<'a>> = Vec::new();
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        if matches!(event, Event::SequenceEnd | Event::MappingEnd) {
            levels.pop();
        } else if let Some(parent) = levels.last_mut().filter(|_| event.is_node()) {
            parent.children += 1;
            if parent.is_mapping && parent.children % 2 == 1 {
                parent.key = match &event {
                    Event::Scalar(key, ..) => key.clone(),
                    _ => Cow::Borrowed("?"),
                };
            }
        }
        let step = Step {
            event: &event,
            span,
            levels: &levels,
        };
        if let ControlFlow::Break(found) = visit(&step) {
            return Some(found);
        }
        if let Event::SequenceStart(style, ..) | Event::MappingStart(style, ..) = &event {
            levels.push(Level {
                is_mapping: matches!(event, Event::MappingStart(..)),
                is_flow: *style == StructureStyle::Flow,
                children: 0,
                key: Cow::Borrowed(""),
            });
        }
    }
    None
}
