//! Image references, `[REGISTRY/]PATH[:TAG][@DIGEST]`, with Docker's defaults.
//!
//! The agent parses one at every start of a container. `oci-client`'s parser would keep a compiled regular expression
//! in its memory, and knows no IPv6 address.

use std::net::{IpAddr, Ipv6Addr};

use control_model::goal::image::{is_tag, parts, split_port};

use crate::{digest::Digest, error::Error};

pub(crate) const DOCKER_HUB: &str = "docker.io";
/// The limit of the distribution specification.
const MAX_NAME_BYTES: usize = 255;

/// No registry has this name (RFC 2606).
pub(crate) const UPLOAD_REGISTRY: &str = "uploads.invalid";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reference {
    /// `HOST[:PORT]`.
    pub(crate) registry: String,
    pub(crate) path: String,
    pub(crate) tag: String,
    /// It takes precedence over the tag.
    pub(crate) digest: Option<Digest>,
}

impl Reference {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let invalid = |problem: &str| {
            Error::invalid(format_args!(
                "`{text}` is not an image such as nginx:1.27 or registry.example.com/shop/web:2: {problem}"
            ))
        };
        let (name, tag, digest) = parts(text);
        let (tag, digest) = (
            tag.unwrap_or("latest"),
            digest.map(Digest::parse).transpose()?,
        );
        let (registry, path) = match name.split_once('/') {
            Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
            _ => (DOCKER_HUB, name),
        };
        if !is_registry(registry) {
            return Err(invalid("its registry is not HOST or HOST:PORT"));
        }
        if name.len() > MAX_NAME_BYTES || !is_path(path) {
            return Err(invalid(
                "a name has up to 255 lower-case letters, digits and separators",
            ));
        }
        if !is_tag(tag) {
            return Err(invalid(
                "a tag has up to 128 letters, digits, `_`, `.` and `-`",
            ));
        }
        let registry = canonical_registry(registry);
        let path = match registry == DOCKER_HUB && !path.contains('/') {
            true => format!("library/{path}"),
            false => path.to_owned(),
        };
        Ok(Self {
            registry,
            path,
            tag: tag.to_owned(),
            digest,
        })
    }

    /// The name without tag and digest, such as `docker.io/library/nginx`.
    pub(crate) fn repository(&self) -> String {
        format!("{}/{}", self.registry, self.path)
    }
}

/// The name in lower case, and one name for Docker Hub's several.
pub(crate) fn canonical_registry(registry: &str) -> String {
    let registry = registry.to_ascii_lowercase();
    match registry.as_str() {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => DOCKER_HUB.into(),
        _ => registry,
    }
}

pub(crate) fn is_registry(text: &str) -> bool {
    let (host, port) = split_port(text);
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    let is_host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    };
    is_host && port.is_none_or(|port| !port.starts_with('+') && port.parse::<u16>().is_ok())
}

pub(crate) fn is_loopback(registry: &str) -> bool {
    split_port(registry).0 == "localhost" || ip_of(registry).is_some_and(|ip| ip.is_loopback())
}

/// `None` for a registry with a name.
pub(crate) fn ip_of(registry: &str) -> Option<IpAddr> {
    split_port(registry).0.trim_matches(['[', ']']).parse().ok()
}

pub(crate) fn is_path(path: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    path.split('/').all(|part| {
        part.starts_with(is_plain)
            && part.ends_with(is_plain)
            && part.chars().all(|c| is_plain(c) || "._-".contains(c))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_get_dockers_defaults() {
        for (text, repository, tag) in [
            ("nginx", "docker.io/library/nginx", "latest"),
            ("redis:7.2-alpine", "docker.io/library/redis", "7.2-alpine"),
            ("grafana/loki:3", "docker.io/grafana/loki", "3"),
            ("index.docker.io/nginx", "docker.io/library/nginx", "latest"),
            ("localhost/app", "localhost/app", "latest"),
            ("Hub.example:5000/a/b/c", "hub.example:5000/a/b/c", "latest"),
            ("[::1]:5000/app:1", "[::1]:5000/app", "1"),
        ] {
            let reference = Reference::parse(text).unwrap();
            assert_eq!(reference.repository(), repository, "{text}");
            assert_eq!(reference.tag, tag, "{text}");
        }
        let digest = Digest::of("manifest");
        let pinned = Reference::parse(&format!("nginx:1@{digest}")).unwrap();
        assert_eq!(pinned.digest, Some(digest));
    }

    #[test]
    fn a_malformed_reference_is_refused() {
        for text in [
            "",
            "Nginx",
            "nginx:",
            "nginx:a?b",
            "a.example/../b",
            "a.example//b",
            "a.example:99999/b",
            "https://a.example/b",
            "nginx@sha256:abc",
            "nginx 1",
        ] {
            assert!(Reference::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_loopback_addresses_and_localhost_are_loopback() {
        for registry in [
            "localhost",
            "localhost:1",
            "127.0.0.9:1",
            "[::1]",
            "[::1]:1",
        ] {
            assert!(is_loopback(registry), "{registry}");
        }
        for registry in ["localhost.example", "127.0.0.1.example:1", "192.0.2.1:1"] {
            assert!(!is_loopback(registry), "{registry}");
        }
    }
}
