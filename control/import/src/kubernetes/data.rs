//! The entries of ConfigMaps and Secrets.

use std::collections::BTreeSet;

use base64::{Engine, prelude::BASE64_STANDARD};

use super::{Manifests, Object};
use crate::{field::Field, service::Content};

/// The mappings of plain and of base64 values; a plain value wins.
fn sections<'a>(object: &Object<'a>) -> [Field<'a>; 2] {
    let root = object.take();
    root.get("type").accept();
    let keys = if object.kind == "Secret" {
        ["stringData", "data"]
    } else {
        ["data", "binaryData"]
    };
    keys.map(|key| root.get(key))
}

fn keys<'a>(object: &Object<'a>) -> BTreeSet<&'a str> {
    sections(object)
        .into_iter()
        .flat_map(Field::entries)
        .map(|it| it.0)
        .collect()
}

pub(super) fn report_unused(object: &Object<'_>) {
    for (_, entry) in sections(object)
        .into_iter()
        .flat_map(Field::entries)
        .filter(|it| it.1.is_unread())
    {
        entry.accept();
        entry.info("left out; no converted container uses it");
    }
}

impl<'a> Manifests<'a> {
    /// A ConfigMap's binary value becomes a secret too, since a goal holds only text.
    pub(super) fn entry(&mut self, object: &Object<'a>, key: &str) -> Option<(Field<'a>, Content)> {
        let [plain, encoded] = sections(object).map(|it| it.get(key));
        let name = format!("{}/{}", object.name, key.trim_start_matches('.'));
        if plain.exists() {
            let text = plain.text().unwrap_or_default();
            return Some(match object.kind {
                "Secret" => (plain, self.draft.secret(plain, &name, text.as_bytes())),
                _ => (plain, Content::Text(text.to_owned())),
            });
        }
        let text = encoded.exists().then(|| {
            encoded
                .text()
                .unwrap_or_default()
                .replace(char::is_whitespace, "")
        })?;
        let bytes = BASE64_STANDARD.decode(text).unwrap_or_else(|_| {
            encoded.refuse("is not base64: encode it, or move a Secret's value to stringData");
            Vec::new()
        });
        Some((encoded, self.draft.secret(encoded, &name, &bytes)))
    }
}

/// A reference to a ConfigMap or Secret, which may be missing from the files.
pub(super) struct Reference<'a> {
    pub(super) field: Field<'a>,
    kind: &'static str,
    name: &'a str,
    object: Option<&'a Object<'a>>,
    is_optional: bool,
}

impl<'a> Reference<'a> {
    /// `keys` are those under which `parent` refers to a ConfigMap and to a Secret.
    pub(super) fn of(
        parent: Field<'a>,
        keys: [&str; 2],
        manifests: &Manifests<'a>,
        user: &Object<'a>,
    ) -> Option<Self> {
        let (field, kind) = keys
            .map(|key| parent.get(key))
            .into_iter()
            .zip(["ConfigMap", "Secret"])
            .find(|it| it.0.is_set())?;
        let name = field
            .get("secretName")
            .word()
            .or_else(|| field.require("name").word())?;
        let object = manifests.objects.find(kind, name, user);
        Some(Self {
            field,
            kind,
            name,
            object,
            is_optional: field.get("optional").is_true(),
        })
    }

    pub(super) fn keys(&self) -> BTreeSet<&'a str> {
        if self.object.is_none() {
            self.report_missing(self.name);
        }
        self.object.map(keys).unwrap_or_default()
    }

    pub(super) fn entry(
        &self,
        key: &str,
        manifests: &mut Manifests<'a>,
    ) -> Option<(Field<'a>, Content)> {
        if self.object.is_none() && self.kind == "Secret" && !self.is_optional {
            return Some((
                self.field,
                manifests
                    .draft
                    .external_secret(self.field, &format!("{}-{key}", self.name)),
            ));
        }
        let entry = self.object.and_then(|it| manifests.entry(it, key));
        if entry.is_none() {
            self.report_missing(&format!("{} with the key {key}", self.name));
        }
        entry
    }

    fn report_missing(&self, what: &str) {
        let problem = format!("the files have no {} {what}", self.kind);
        match self.is_optional {
            true => self.field.dropped(format!("{problem}, and it is optional")),
            false => self
                .field
                .refuse(format!("{problem}: pass its manifest too")),
        }
    }
}
