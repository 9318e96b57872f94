//! A port's `publish` as it is written: `true`, a number, or a mapping.

use std::{borrow::Cow, fmt};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor, value::MapAccessDeserializer},
};

/// `None` stands for `false`.
#[derive(Debug)]
pub(crate) struct Publish(pub(crate) Option<PublishDoc>);

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PublishDoc {
    pub(crate) port: Option<i64>,
    pub(crate) clusters: Vec<String>,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: Option<String>,
    #[serde(rename = "sourceRanges")]
    pub(crate) source_ranges: Vec<String>,
    /// A boolean, or `preferred`.
    pub(crate) local: Option<serde_json::Value>,
}

struct PublishVisitor;

impl<'de> Visitor<'de> for PublishVisitor {
    type Value = Publish;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("true, the nodes' port, or { port: 443, clusters: [edge] }")
    }

    fn visit_bool<E>(self, is_published: bool) -> Result<Publish, E> {
        Ok(Publish(is_published.then(PublishDoc::default)))
    }

    fn visit_i64<E>(self, port: i64) -> Result<Publish, E> {
        Ok(Publish(Some(PublishDoc {
            port: Some(port),
            ..PublishDoc::default()
        })))
    }

    fn visit_u64<E: serde::de::Error>(self, port: u64) -> Result<Publish, E> {
        self.visit_i64(i64::try_from(port).unwrap_or(i64::MAX))
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Publish, A::Error> {
        let document = PublishDoc::deserialize(MapAccessDeserializer::new(fields))?;
        Ok(Publish(Some(document)))
    }
}

impl<'de> Deserialize<'de> for Publish {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PublishVisitor)
    }
}

impl JsonSchema for Publish {
    fn schema_name() -> Cow<'static, str> {
        "Publish".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let port = json_schema!({ "type": "integer", "minimum": 1, "maximum": 65535 });
        let clusters = json_schema!({
            "type": "array", "items": { "type": "string", "pattern": super::LABEL },
        });
        json_schema!({ "anyOf": [
            { "type": "boolean" },
            port,
            {
                "type": "object", "additionalProperties": false,
                "properties": {
                    "port": port, "clusters": clusters, "hostIP": { "type": "string" },
                    "sourceRanges": { "type": "array", "items": { "type": "string" } },
                    "local": { "enum": [true, false, "preferred"] },
                },
            },
        ]})
    }
}
