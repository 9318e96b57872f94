//! The names that an identity may hold.

/// True if `name` may stand in an identity: an RFC 1123 label, 1 to 63 of `a-z 0-9 -`, no hyphen at the ends.
#[must_use]
pub fn is_label(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// True if `name` may be a node's: labels with dots between them, 253 characters at the most (RFC 1123, as in Kubernetes).
#[must_use]
pub fn is_node_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_label)
}
