//! The top-level modules of each crate of the product import each other in no cycle.
//!
//! A module counts together with its submodules, and the crate's root counts as the module `lib`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, mem,
    path::Path,
};

use crate::dependencies::workspace;

/// The modules that each module imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The source files below `dir` by their module paths, without comments and unit tests.
fn sources(dir: &Path, module: &[String], found: &mut BTreeMap<Vec<String>, String>) {
    let parent = match module {
        [] => dir.join("lib.rs"),
        _ => dir.with_extension("rs"),
    };
    let parent = fs::read_to_string(parent).unwrap_or_default();
    for entry in fs::read_dir(dir).expect("the directory exists") {
        let path = entry.expect("it can be listed").path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let module = [module, &[stem.to_string()]].concat();
        if stem == "tests"
            || stem == "fixture"
            || parent.contains(&format!("#[cfg(test)]\nmod {stem};"))
        {
            continue;
        }
        if path.is_dir() {
            sources(&path, &module, found);
        } else if path.extension().is_some_and(|it| it == "rs") {
            let text = fs::read_to_string(&path).expect("sources are text");
            let (mut previous, mut is_test) = ("", false);
            let code = text.lines().filter(|&line| {
                let is_marked = mem::replace(&mut previous, line) == "#[cfg(test)]";
                is_test |= is_marked && line.contains("mod ") && line.ends_with('{');
                is_test &= line != "}";
                !is_test
            });
            let code = code.map(|line| line.split("//").next().unwrap_or_default());
            found.insert(module, code.collect::<Vec<_>>().join("\n"));
        }
    }
}

/// Every path in `code`, with the braces of `use` trees expanded.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_' || c == '*';
    let (mut found, mut prefixes, mut path) = (Vec::new(), vec![Vec::new()], Vec::new());
    let mut rest = code;
    while let Some(first) = rest.chars().next() {
        let (name, after) = rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len()));
        if name.is_empty() {
            if first == '}' && prefixes.len() > 1 {
                prefixes.pop();
            }
            path = prefixes.last().cloned().unwrap_or_default();
            rest = &rest[first.len_utf8()..];
            continue;
        }
        path.push(name);
        rest = after.strip_prefix("::").unwrap_or(after);
        if after.starts_with("::{") {
            prefixes.push(path.clone());
            rest = &rest[1..];
        } else if !after.starts_with("::") {
            found.push(path.clone());
        }
    }
    found
}

fn graph(sources: &BTreeMap<Vec<String>, String>) -> Graph {
    let modules: BTreeSet<_> = sources.keys().map(|module| module[0].clone()).collect();
    let mut graph = Graph::new();
    for (module, code) in sources {
        for path in paths(code) {
            let mut absolute = vec!["crate"];
            absolute.extend(module.iter().map(String::as_str));
            let ups = path.iter().take_while(|name| **name == "super").count();
            let kept = absolute.len().saturating_sub(ups);
            absolute.truncate(if ups == 0 { 0 } else { kept });
            absolute.extend(&path[ups..]);
            let target = match absolute[..] {
                ["crate", target, ..] => target,
                ["self", target, ..] | [target, _, ..] if module[0] == "lib" => target,
                _ => continue,
            };
            let target = modules.get(target).map_or("lib", String::as_str);
            if target != module[0] {
                let imports = graph.entry(module[0].clone()).or_default();
                imports.insert(target.to_owned());
            }
        }
    }
    graph
}

/// The imports that remain after removing all modules that are on no path from a cycle to a cycle.
fn cycles(mut graph: Graph) -> Graph {
    loop {
        let before = graph.clone();
        let is_imported = |module| before.values().any(|imports| imports.contains(module));
        graph = before
            .iter()
            .filter(|(module, imports)| !imports.is_empty() && is_imported(*module))
            .map(|(module, imports)| {
                let imports = imports.iter().filter(|it| before.contains_key(*it));
                (module.clone(), imports.cloned().collect())
            })
            .collect();
        if graph == before {
            return graph;
        }
    }
}

fn crate_in(dir: &Path) -> BTreeMap<Vec<String>, String> {
    let mut found = BTreeMap::new();
    sources(&dir.join("src"), &[], &mut found);
    // It is the root unless there is a library. Beside one, it is a crate of its own.
    if let Some(main) = found.remove(&vec!["main".to_owned()]) {
        found.entry(vec!["lib".to_owned()]).or_insert(main);
    }
    found
}

pub(crate) fn krate(folder: &str) -> BTreeMap<Vec<String>, String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../control");
    crate_in(&dir.join(folder))
}

#[test]
fn top_level_modules_import_each_other_in_no_cycle() {
    let (metadata, _) = workspace();
    let root = &metadata.workspace_root;
    let packages = metadata.workspace_packages().into_iter();
    let dirs = packages.map(|it| it.manifest_path.with_file_name(""));
    let product =
        dirs.filter(|it| !it.starts_with(root.join("tests")) && *it != root.join("xtask"));
    // The kernel programs are a workspace of their own.
    let found: BTreeMap<_, _> = product
        .chain([root.join("ebpf")])
        .map(|dir| (dir.clone(), cycles(graph(&crate_in(dir.as_std_path())))))
        .filter(|(_, cycles)| !cycles.is_empty())
        .collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn a_planted_cycle_is_found() {
    for (module, import, through) in [
        ("linux", "use super::{error::{self}, oci::Spec};", "oci"),
        ("shared", "use super::LocalDriver;", "lib"),
        ("linux/netns", "super::super::storage::write()", "storage"),
        ("error", "use crate::{instance::{job::Job}};", "instance"),
    ] {
        let mut sources = krate("agent/host");
        let path: Vec<_> = module.split('/').map(str::to_owned).collect();
        sources.get_mut(&path).unwrap().insert_str(0, import);
        let cycles = cycles(graph(&sources));
        assert!(cycles[&path[0]].contains(through), "{import}: {cycles:?}");
    }
}
