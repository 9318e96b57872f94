//! Variables as they are written: a mapping, Kubernetes' list of `name` and `value`, or Compose's list of `NAME=value`.
//!
//! A variable without a value is empty, as in Kubernetes.

use std::{borrow::Cow, fmt};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, SeqAccess, Visitor, value::MapAccessDeserializer},
};
use serde_saphyr::Spanned;

use super::Text;

/// In the order of the file.
#[derive(Debug, Default)]
pub(crate) struct Variables(pub(crate) Vec<Variable>);

#[derive(Debug)]
pub(crate) struct Variable {
    pub(crate) name: Text,
    pub(crate) value: Value,
}

#[derive(Debug)]
pub(crate) enum Value {
    Text(String),
    /// A list item without `=`, which Compose fills from the user's shell.
    Inherited,
    /// Kubernetes' `valueFrom`.
    Reference,
}

impl<'de> Deserialize<'de> for Variables {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;

        impl<'de> Visitor<'de> for Reader {
            type Value = Variables;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("variables as { NAME: value } or [NAME=value]")
            }

            fn visit_unit<E>(self) -> Result<Variables, E> {
                Ok(Variables::default())
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Variables, A::Error> {
                let mut variables = Vec::new();
                while let Some((name, value)) = map.next_entry::<Text, Option<String>>()? {
                    let value = Value::Text(value.unwrap_or_default());
                    variables.push(Variable { name, value });
                }
                Ok(Variables(variables))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Variables, A::Error> {
                let mut variables = Vec::new();
                while let Some(item) = list.next_element::<Spanned<Item>>()? {
                    let Item(name, value) = item.value;
                    let name = Spanned::new(name, item.referenced, item.defined);
                    variables.push(Variable { name, value });
                }
                Ok(Variables(variables))
            }
        }

        deserializer.deserialize_any(Reader)
    }
}

/// The name and value of a list's item.
struct Item(String, Value);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct KubernetesItem {
    name: String,
    #[serde(default)]
    value: Option<String>,
    #[serde(default)]
    value_from: Option<IgnoredAny>,
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;

        impl<'de> Visitor<'de> for Reader {
            type Value = Item;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("NAME=value, in quotes if it has a comma, or name and value")
            }

            fn visit_str<E>(self, text: &str) -> Result<Item, E> {
                Ok(match text.split_once('=') {
                    Some((name, value)) => Item(name.to_owned(), Value::Text(value.to_owned())),
                    None => Item(text.to_owned(), Value::Inherited),
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Item, A::Error> {
                let item = KubernetesItem::deserialize(MapAccessDeserializer::new(map))?;
                let value = match item.value_from {
                    Some(_) => Value::Reference,
                    None => Value::Text(item.value.unwrap_or_default()),
                };
                Ok(Item(item.name, value))
            }
        }

        deserializer.deserialize_any(Reader)
    }
}

impl JsonSchema for Variables {
    fn schema_name() -> Cow<'static, str> {
        "Variables".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let value = json_schema!({ "type": ["string", "number", "boolean", "null"] });
        json_schema!({ "anyOf": [
            { "type": "object", "additionalProperties": value },
            { "type": "array", "items": { "anyOf": [
                { "type": "string", "pattern": "=" },
                {
                    "type": "object", "required": ["name"], "additionalProperties": false,
                    "properties": { "name": { "type": "string" }, "value": value },
                },
            ]}},
        ]})
    }
}
