//! The grammar of image references, as in `github.com/distribution/reference`.
//!
//! ```text
//!  [host[:port]/]component[/component...][:tag][@algorithm:hex]
//! ```

use std::net::Ipv6Addr;

/// Bytes of a repository's path, and of a tag.
const MAX_PATH: usize = 255;
const MAX_TAG: usize = 128;

/// The way out for a text that is not a reference.
#[must_use]
pub fn objection(reference: &str) -> Option<&'static str> {
    if reference.contains("://") {
        return Some("leave the scheme out, as in registry.example/shop/web:1.2");
    }
    let (name, tag, digest) = parts(reference);
    if !is_name(name) {
        Some(match is_name(&name.to_ascii_lowercase()) {
            true => "write its name in lower case",
            false => "write [registry/]name[:tag][@digest], as in nginx:1.27",
        })
    } else if !tag.is_none_or(is_tag) {
        Some("write a tag of 1 to 128 letters, digits, '_', '.' and '-', not '.' or '-' first")
    } else if !digest.is_none_or(is_digest) {
        Some("write the digest as sha256: and 64 hexadecimal digits in lower case")
    } else {
        None
    }
}

/// The name, the tag and the digest, unchecked.
#[must_use]
pub fn parts(reference: &str) -> (&str, Option<&str>, Option<&str>) {
    let (rest, digest) = split(reference, reference.find('@'));
    let colon = rest.rfind(':').filter(|at| !rest[*at..].contains('/'));
    let (name, tag) = split(rest, colon);
    (name, tag, digest)
}

/// The host and the port, unchecked.
#[must_use]
pub fn split_port(registry: &str) -> (&str, Option<&str>) {
    split(
        registry,
        registry
            .rfind(':')
            .filter(|at| !registry[*at..].contains(']')),
    )
}

fn split(text: &str, separator: Option<usize>) -> (&str, Option<&str>) {
    separator.map_or((text, None), |at| (&text[..at], Some(&text[at + 1..])))
}

fn is_name(name: &str) -> bool {
    let is_path = |path: &str| path.len() <= MAX_PATH && path.split('/').all(is_component);
    let parts = name.split_once('/');
    is_path(name) || parts.is_some_and(|(registry, path)| is_registry(registry) && is_path(path))
}

/// Runs of lower-case letters and digits, with `.`, `_`, `__` or dashes between them.
fn is_component(component: &str) -> bool {
    let is_inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |it: &str| matches!(it, "." | "_" | "__") || it.bytes().all(|b| b == b'-');
    component.starts_with(is_inner)
        && component.ends_with(is_inner)
        && component.split(is_inner).all(is_separator)
}

fn is_registry(registry: &str) -> bool {
    let (host, port) = split_port(registry);
    let is_label = |label: &str| {
        let is_inner = |c: char| c.is_ascii_alphanumeric();
        label.starts_with(is_inner)
            && label.ends_with(is_inner)
            && label.chars().all(|c| is_inner(c) || c == '-')
    };
    let is_host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    };
    is_host && port.is_none_or(|it| !it.is_empty() && it.bytes().all(|b| b.is_ascii_digit()))
}

#[must_use]
pub fn is_tag(tag: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    tag.len() <= MAX_TAG
        && tag.starts_with(is_word)
        && tag.chars().all(|c| is_word(c) || c == '.' || c == '-')
}

/// The algorithms are those that container runtimes know.
#[must_use]
pub fn is_digest(digest: &str) -> bool {
    let Some((algorithm, hex)) = digest.split_once(':') else {
        return false;
    };
    [("sha256", 64), ("sha384", 96), ("sha512", 128)].contains(&(algorithm, hex.len()))
        && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}
