//! Recognises a file by its top-level keys, also if a syntax error follows them.

use control_model::goal::{self, size::MAX_DEPTH};
use serde_saphyr::granit_parser::{Event, Parser};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    Compose,
    /// Objects of the Kubernetes API, which include QONNECT's Application and CodecoApp.
    Kubernetes,
    Oakestra,
}

impl Format {
    /// The format of the first document that has one; `None` for a goal file and for anything unknown.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        let (mut depth, mut key, mut found) = (0, None::<String>, None);
        let events = Parser::new_from_str(text);
        for (event, _) in events.map_while(Result::ok) {
            if depth == 1 && event.is_node() {
                let value = event.scalar().map_or("", |(value, _)| value);
                let is_mapping = matches!(event, Event::MappingStart(..));
                match key.take().as_deref() {
                    None => key = Some(value.to_owned()),
                    Some("apiVersion") if value.starts_with("weft.dev") => return None,
                    Some("kind") if value.eq_ignore_ascii_case(goal::KIND) => return None,
                    Some("kind") => found = Some(Self::Kubernetes),
                    Some("sla_version" | "customerID" | "applications" | "microservices") => {
                        found = found.or(Some(Self::Oakestra))
                    }
                    Some("services" | "networks" | "volumes") if is_mapping => {
                        found = found.or(Some(Self::Compose))
                    }
                    Some("include") => found = found.or(Some(Self::Compose)),
                    Some(_) => {}
                }
            }
            match event {
                Event::MappingStart(..) | Event::SequenceStart(..) if depth > MAX_DEPTH => break,
                Event::MappingStart(..) | Event::SequenceStart(..) => depth += 1,
                Event::MappingEnd | Event::SequenceEnd => depth -= 1,
                Event::DocumentEnd if found.is_some() => break,
                Event::DocumentEnd => key = None,
                _ => {}
            }
        }
        found
    }
}
