//! No type of the core grows into one that can do everything.

use std::collections::BTreeMap;

use crate::module_cycles::krate;

const MAX_METHODS: usize = 150;

/// The number of functions in each type's own `impl` blocks, as rustfmt lays those out.
fn methods<'a>(sources: impl Iterator<Item = &'a String>) -> BTreeMap<&'a str, usize> {
    let (mut counts, mut current) = (BTreeMap::new(), None);
    for line in sources.flat_map(|it| it.lines()) {
        if line.starts_with("impl") && !line.contains(" for ") {
            let name = line.trim_end_matches(" {").rsplit(' ').next();
            current = name.and_then(|it| it.split('<').next());
        } else if line == "}" {
            current = None;
        } else if let Some(name) = current.filter(|_| line.split(' ').any(|it| it == "fn")) {
            *counts.entry(name).or_default() += 1;
        }
    }
    counts
}

#[test]
fn no_type_has_too_many_methods() {
    for (folder, known) in [
        ("core/model", "Application"),
        ("core/state", "KnowledgeBase"),
        ("core/planner", "Planner"),
    ] {
        let sources = krate(folder);
        let mut counts = methods(sources.values());
        assert!(counts.contains_key(known), "{folder}: {counts:?}");
        counts.retain(|_, count| *count > MAX_METHODS);
        assert_eq!(counts, BTreeMap::new(), "{folder}");
    }
}

#[test]
fn the_knowledge_base_has_no_public_field() {
    let sources = krate("core/state");
    let (_, rest) = (sources[&vec!["base".to_owned()]].split_once("pub struct KnowledgeBase {"))
        .expect("base.rs defines it");
    let mut fields = rest.lines().take_while(|line| *line != "}");
    assert_eq!(fields.find(|it| it.trim().starts_with("pub ")), None);
}
