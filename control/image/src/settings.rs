//! A host's settings for images: `driver.local.images` of the agent's or the worker's file.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::reference::{canonical_registry, is_path, is_registry};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// URLs to try before a registry, by its `HOST[:PORT]`.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// PEM files of authorities to trust beside the host's.
    pub ca_files: Vec<PathBuf>,
    /// Registries that may use plain HTTP or any certificate, as in Docker's setting of this name.
    pub insecure_registries: Vec<String>,
    /// The NAME of the program `docker-credential-NAME` that gives the login, by the registry's `HOST[:PORT]`.
    pub credential_helpers: BTreeMap<String, String>,
    /// The silence after which a transfer counts as broken.
    pub timeout_seconds: u16,
    /// The disk usage at which collection starts. The defaults of the three `gc_` fields are the kubelet's.
    pub gc_high_percent: u8,
    /// The disk usage at which collection stops.
    pub gc_low_percent: u8,
    /// The time for which collection spares an image after its last use.
    pub gc_min_age_seconds: u32,
    /// The part of the disk's bytes and inodes that images never take.
    pub reserve_percent: u8,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            mirrors: BTreeMap::new(),
            ca_files: Vec::new(),
            insecure_registries: Vec::new(),
            credential_helpers: BTreeMap::new(),
            timeout_seconds: 30,
            gc_high_percent: 85,
            gc_low_percent: 80,
            gc_min_age_seconds: 120,
            reserve_percent: 5,
        }
    }
}

impl Settings {
    /// The error begins with the name of the field.
    pub fn validate(&self) -> Result<(), String> {
        let mirrored = self.mirrors.keys().map(|name| ("mirrors", name));
        let insecure = self.insecure_registries.iter();
        let helped = self
            .credential_helpers
            .keys()
            .map(|name| ("credential_helpers", name));
        for (field, name) in mirrored
            .chain(helped)
            .chain(insecure.map(|name| ("insecure_registries", name)))
        {
            if !is_registry(name) {
                return Err(format!(
                    "{field}: `{name}` is not a registry: write HOST or HOST:PORT, such as docker.io"
                ));
            }
        }
        if let Some(name) = self
            .credential_helpers
            .values()
            .find(|it| !is_path(it) || it.contains('/'))
        {
            return Err(format!(
                "credential_helpers: `{name}` is not a helper: write ecr-login for docker-credential-ecr-login"
            ));
        }
        for url in self.mirrors.values().flatten() {
            Mirror::parse(url)?;
        }
        let (high, low) = (self.gc_high_percent, self.gc_low_percent);
        if high > 100 {
            return Err(format!("gc_high_percent: {high} is more than 100"));
        }
        if low > high {
            return Err(format!(
                "gc_low_percent: {low} is more than gc_high_percent, {high}"
            ));
        }
        if self.reserve_percent >= 100 {
            let reserve = self.reserve_percent;
            return Err(format!("reserve_percent: {reserve} is not below 100"));
        }
        if self.timeout_seconds == 0 {
            return Err("timeout_seconds: 0 is too short: write 1 or more".to_owned());
        }
        Ok(())
    }

    pub(crate) fn mirrors_of(&self, registry: &str) -> Result<Vec<Mirror>, String> {
        let all = self.mirrors.iter();
        all.filter(|(name, _)| canonical_registry(name) == registry)
            .flat_map(|(_, urls)| urls)
            .map(|url| Mirror::parse(url))
            .collect()
    }

    pub(crate) fn is_insecure(&self, registry: &str) -> bool {
        let mut names = self.insecure_registries.iter();
        names.any(|name| name.eq_ignore_ascii_case(registry))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mirror {
    pub(crate) host: String,
    /// Empty, or the mirror's project with a slash at the end.
    pub(crate) prefix: String,
    pub(crate) is_plain: bool,
}

impl Mirror {
    fn parse(url: &str) -> Result<Self, String> {
        let plain = url.strip_prefix("http://");
        let rest = plain.or(url.strip_prefix("https://")).unwrap_or(url);
        let rest = rest.trim_end_matches('/');
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !is_registry(host) || !(path.is_empty() || is_path(path)) {
            return Err(format!(
                "mirrors: `{url}` is not a URL such as https://mirror.example.com:5000"
            ));
        }
        // containerd's files spell the API's own prefix out.
        let project = path.split_terminator('/').skip_while(|part| *part == "v2");
        Ok(Self {
            host: host.to_ascii_lowercase(),
            prefix: project.map(|part| format!("{part}/")).collect(),
            is_plain: plain.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wrong_setting_is_refused_by_name() {
        assert_eq!(Settings::default().validate(), Ok(()));
        for (field, value) in [
            ("mirrors", json!({"https://docker.io": []})),
            ("mirrors", json!({"docker.io": ["ftp://mirror.example"]})),
            ("insecure_registries", json!(["http://hub.example"])),
            ("gc_high_percent", json!(101)),
            ("gc_low_percent", json!(86)),
            ("reserve_percent", json!(100)),
            ("timeout_seconds", json!(0)),
        ] {
            let settings: Settings = serde_json::from_value(json!({field: value})).unwrap();
            let error = settings.validate().unwrap_err();
            assert!(error.starts_with(field), "{error}");
        }
    }

    #[test]
    fn a_mirror_may_name_a_project() {
        for (url, prefix, is_plain) in [
            ("m.example", "", false),
            ("https://m.example/v2/", "", false),
            ("http://m.example/hub/cache", "hub/cache/", true),
        ] {
            let mirror = Mirror::parse(url).unwrap();
            let parts = (&*mirror.host, &*mirror.prefix, mirror.is_plain);
            assert_eq!(parts, ("m.example", prefix, is_plain));
        }
    }
}
