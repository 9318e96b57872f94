//! `links` and `dependsOn`, whose entries are a word or a mapping.

use std::{borrow::Cow, fmt};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, SeqAccess, Unexpected, Visitor, value::MapAccessDeserializer},
};

use super::{LinkDoc, Text};
use crate::goal::Condition;

/// `all`, or a list of links that may hold `all`.
#[derive(Debug, Default)]
pub(crate) struct LinksDoc(Vec<LinkEntry>);

/// `None` is `all`.
#[derive(Debug)]
struct LinkEntry(Option<LinkDoc>);

impl LinksDoc {
    pub(crate) fn has_all(&self) -> bool {
        self.0.iter().any(|it| it.0.is_none())
    }

    /// The links that are spelled out, with their positions.
    pub(crate) fn written(&self) -> impl Iterator<Item = (usize, &LinkDoc)> {
        let entries = self.0.iter().enumerate();
        entries.filter_map(|(i, it)| Some((i, it.0.as_ref()?)))
    }
}

struct EntryReader;

impl<'de> Visitor<'de> for EntryReader {
    type Value = LinkEntry;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("all, or links such as { from: web, to: db }")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<LinkEntry, E> {
        match text.eq_ignore_ascii_case("all") {
            true => Ok(LinkEntry(None)),
            false => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<LinkEntry, A::Error> {
        LinkDoc::deserialize(MapAccessDeserializer::new(map)).map(|it| LinkEntry(Some(it)))
    }
}

impl<'de> Deserialize<'de> for LinkEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EntryReader)
    }
}

impl<'de> Deserialize<'de> for LinksDoc {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;

        impl<'de> Visitor<'de> for Reader {
            type Value = Vec<LinkEntry>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("all, or a list of links")
            }

            fn visit_unit<E>(self) -> Result<Self::Value, E> {
                Ok(Vec::new())
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
                EntryReader.visit_str(text).map(|all| vec![all])
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
                std::iter::from_fn(|| list.next_element().transpose()).collect()
            }
        }

        deserializer.deserialize_any(Reader).map(Self)
    }
}

impl JsonSchema for LinksDoc {
    fn schema_name() -> Cow<'static, str> {
        "Links".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let all = json_schema!({ "type": "string", "const": "all" });
        let entry = json_schema!({ "anyOf": [generator.subschema_for::<LinkDoc>(), all] });
        json_schema!({ "anyOf": [{ "type": "array", "items": entry }, all] })
    }
}

/// A service of the application, and its state to wait for.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DependencyDoc {
    /// Its name.
    pub(crate) service: String,
    /// `started` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<Condition>")]
    pub(crate) condition: Option<Text>,
}

/// A [`DependencyDoc`], or only the name.
#[derive(Debug)]
pub(crate) struct Dependency(pub(crate) DependencyDoc);

impl<'de> Deserialize<'de> for Dependency {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;

        impl<'de> Visitor<'de> for Reader {
            type Value = DependencyDoc;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a service, or { service: NAME, condition: ready }")
            }

            fn visit_str<E>(self, text: &str) -> Result<DependencyDoc, E> {
                Ok(DependencyDoc {
                    service: text.to_owned(),
                    condition: None,
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<DependencyDoc, A::Error> {
                DependencyDoc::deserialize(MapAccessDeserializer::new(map))
            }
        }

        deserializer.deserialize_any(Reader).map(Self)
    }
}

impl JsonSchema for Dependency {
    fn schema_name() -> Cow<'static, str> {
        "Dependency".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({ "anyOf": [generator.subschema_for::<DependencyDoc>(), { "type": "string" }] })
    }
}
