//! Measures a YAML text as if each alias were replaced by what its anchor holds.

use std::collections::BTreeMap;

use serde_saphyr::granit_parser::Event;

use super::walk::Step;
use crate::goal::size::{
    MAX_DEPTH, MAX_DOCUMENTS, MAX_EXPANDED_BYTES, MAX_LINKS, MAX_SERVICES, MAX_VALUES, too_many,
};

#[derive(Clone, Copy, Default)]
struct Size {
    values: usize,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Expansion {
    total: Size,
    documents: usize,
    /// The services and links that are spelled out, so that a long list is refused before it is read to its end.
    services: usize,
    links: usize,
    /// The anchor of each open collection, and the total before it.
    open: Vec<(Option<usize>, Size)>,
    anchors: BTreeMap<usize, Size>,
}

impl Expansion {
    /// Counts an event; returns the message of the limit that it exceeds.
    pub(super) fn see(&mut self, step: &Step<'_, '_>) -> Option<String> {
        let (anchor, before) = (step.event.anchor_id(), self.total);
        if let [root, spec, _] = step.levels
            && root.key == "spec"
            && step.event.is_node()
        {
            self.services += usize::from(spec.key == "services");
            self.links += usize::from(spec.key == "links");
        }
        match step.event {
            Event::DocumentStart(..) => self.documents += 1,
            Event::Scalar(value, ..) => {
                self.total.values += 1;
                self.total.bytes += value.len();
                self.close(anchor, before);
            }
            Event::SequenceStart(..) | Event::MappingStart(..) => {
                self.total.values += 1;
                self.open.push((anchor, before));
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (anchor, before) = self.open.pop()?;
                self.close(anchor, before);
            }
            Event::Alias(anchor) => {
                let size = self.anchors.get(anchor)?;
                self.total.values += size.values;
                self.total.bytes += size.bytes;
            }
            _ => {}
        }
        self.excess()
    }

    fn close(&mut self, anchor: Option<usize>, before: Size) {
        let size = Size {
            values: self.total.values - before.values,
            bytes: self.total.bytes - before.bytes,
        };
        self.anchors.extend(anchor.map(|anchor| (anchor, size)));
    }

    fn excess(&self) -> Option<String> {
        if self.open.len() > MAX_DEPTH {
            return Some(format!(
                "lists and mappings nest deeper than the limit of {MAX_DEPTH}: close the brackets, or quote what is meant as text"
            ));
        }
        if self.services > MAX_SERVICES {
            return Some(too_many("services", MAX_SERVICES));
        }
        if self.links > MAX_LINKS {
            return Some(too_many("links", MAX_LINKS));
        }
        let anchors = "with its YAML anchors expanded";
        let limit = if self.documents > MAX_DOCUMENTS {
            format!("{MAX_DOCUMENTS} documents")
        } else if self.total.values > MAX_VALUES {
            format!("{MAX_VALUES} keys and values, {anchors}")
        } else if self.total.bytes > MAX_EXPANDED_BYTES {
            format!("{} MiB, {anchors}", MAX_EXPANDED_BYTES >> 20)
        } else {
            return None;
        };
        Some(format!(
            "the file is too large, and the limit is {limit}: split it into several files"
        ))
    }
}
