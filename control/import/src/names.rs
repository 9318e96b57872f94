//! Makes Weft's names of foreign ones.

use std::path::Path;

use control_model::{
    hash::fnv1a_32,
    name::{AppName, Name},
};

use crate::input::Options;

/// Names of files and folders that many projects share, so that one application would replace another.
const GENERIC: &str = "all base compose deploy deployment deployments docker docker-compose k8s kube kubernetes manifest manifests sla yaml";
/// Words of which the names of Compose files are made that many projects share.
const VARIANTS: &str = "app apps base beta ci common compose config debug default demo deploy dev development docker example full infra \
    live local main override preview prod production qa release server service services stack stage staging swarm test testing";
const MAX_LABEL_BYTES: usize = 63;

/// The closest RFC 1123 label. One that is cut short ends in a hash of the whole.
pub(crate) fn label(text: &str) -> Name {
    let mapped = text
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let label = match mapped.trim_matches('-') {
        "" => format!("x{:08x}", hash(text)),
        long if long.len() > MAX_LABEL_BYTES => {
            format!("{}-{:08x}", &long[..MAX_LABEL_BYTES - 9], hash(text))
        }
        label => label.to_owned(),
    };
    label
        .parse()
        .expect("it has only the characters of a label")
}

/// The label of `text`, or if that is taken, one with the hash of `identity`.
pub(crate) fn unique(text: &str, identity: &str, is_taken: impl Fn(&Name) -> bool) -> Name {
    let mut name = label(text);
    while is_taken(&name) {
        name = label(&format!("{name}-{:08x}", hash(identity)));
    }
    name
}

/// FNV-1a. Names and ports derive from it, so it must never change.
pub(crate) fn hash(text: &str) -> u32 {
    fnv1a_32(text.as_bytes())
}

impl Options {
    /// The options win over the source's names, and those over the path.
    pub(crate) fn application(
        &self,
        namespace: Option<&str>,
        name: Option<&str>,
    ) -> Option<AppName> {
        let name = name.or_else(|| distinctive(self.path.as_deref()?));
        Some(AppName {
            name: self.name.clone().or(name.map(label))?,
            namespace: self
                .namespace
                .clone()
                .unwrap_or_else(|| label(namespace.unwrap_or("default"))),
        })
    }
}

pub(crate) const UNNAMED: &str = "the application has no name: pass --name";

/// The last part of a path that is not generic.
fn distinctive(path: &Path) -> Option<&str> {
    let parts = path.ancestors().filter_map(|it| it.file_name()?.to_str());
    let mut stems = parts.map(|part| {
        [".yaml", ".yml", ".json"]
            .iter()
            .find_map(|it| part.strip_suffix(it))
            .unwrap_or(part)
    });
    stems.find(|stem| !is_generic(stem))
}

pub(crate) fn is_generic(stem: &str) -> bool {
    GENERIC
        .split(' ')
        .any(|it| stem.split('.').next() == Some(it))
}

/// The name for a Compose file such as `shop/production.yml` or `shop/docker-compose-arm.yml`, which adds its folder's.
/// `None` if the file's own name tells projects apart, or is passed over.
pub(crate) fn qualified(path: &Path) -> Option<Name> {
    let (file, stem) = (path.file_name()?.to_str()?, distinctive(path)?);
    if !matches!(file.strip_prefix(stem)?, ".yaml" | ".yml" | ".json") {
        return None;
    }
    let (stem, folder) = (label(stem), label(distinctive(path.parent()?)?));
    let words = Vec::from_iter(stem.as_str().split('-'));
    let is_variant = |word: &&str| VARIANTS.split(' ').any(|it| it == *word);
    let is_shared = words.contains(&"compose") || words.iter().all(is_variant);
    let variant = words
        .iter()
        .filter(|it| !matches!(**it, "docker" | "compose") && **it != folder.as_str());
    let name = variant.fold(folder.to_string(), |name, word| format!("{name}-{word}"));
    is_shared.then(|| label(&name))
}
