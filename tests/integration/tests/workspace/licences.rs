//! The licences under which Weft may use a dependency.

use crate::dependencies::workspace;

const PERMISSIVE: &[&str] = &[
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MIT-0",
    "Unicode-3.0",
    "Zlib",
];
/// Weak copyleft is accepted crate by crate, because `packaging/copyright` must meet its terms.
const COPYLEFT: &[(&str, &str)] = &[
    ("gotatun", "MPL-2.0"),
    ("wireguard-control", "LGPL-2.1-or-later"),
];

/// Evaluates an SPDX expression. Older crates write `/` for `OR`.
fn is_permissive(expression: &str) -> bool {
    if let Some((before, rest)) = expression.rsplit_once('(')
        && let Some((inner, after)) = rest.split_once(')')
    {
        let verdict = if is_permissive(inner) { "MIT" } else { "NONE" };
        return is_permissive(&format!("{before}{verdict}{after}"));
    }
    let mut choices = expression.split(" OR ").flat_map(|it| it.split('/'));
    choices.any(|all| all.split(" AND ").all(|it| PERMISSIVE.contains(&it.trim())))
}

#[test]
fn every_dependency_has_an_allowed_licence() {
    for package in workspace().0.packages {
        let (name, licence) = (package.name.as_str(), package.license.unwrap_or_default());
        let is_allowed = is_permissive(&licence) || COPYLEFT.contains(&(name, &licence));
        assert!(is_allowed, "{name} has the licence {licence:?}");
    }
}

#[test]
fn a_licence_that_cannot_be_avoided_must_be_permissive() {
    assert!(is_permissive("(GPL-3.0 OR MIT) AND ISC"));
    for refused in ["", "MPL-2.0", "(MIT OR ISC) AND GPL-3.0"] {
        assert!(!is_permissive(refused), "{refused}");
    }
}
