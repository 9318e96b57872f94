//! The bill of materials of one platform's programs, as CycloneDX 1.6.
//!
//! It lists the crates of the programs and of the eBPF object, and the console's npm packages. It leaves out Rust's standard
//! library, the C library, and Debian's files in the image. It has no time or serial number, so a commit always gives the same one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::{Value, json};

use super::read;
use crate::{
    arch::Arch,
    linked::{Crate, Linked},
    package::{PROGRAMS, VERSION},
};

const NPM_LOCK: &str = "control/console/web/package-lock.json";
/// The reference of the release as a whole.
const ROOT: &str = "weft";
/// The crates that embed the console's assets and the eBPF object, and the crate of that object.
const CONSOLE_HOST: &str = "weft";
const EBPF_HOST: &str = "weft-netmanager";
const EBPF_CRATE: &str = "weft-ebpf";

/// `commit` is `None` for programs whose source is unknown.
pub(super) fn document(arch: Arch, commit: Option<&str>) -> Result<Value> {
    let mut crates = Linked::programs(&PROGRAMS, arch)?;
    crates.extend(Linked::kernel_programs()?);
    let bill = Bill::new(&crates, &serde_json::from_str(&read(NPM_LOCK)?)?)?;
    Ok(bill.document(arch, commit))
}

#[derive(Deserialize)]
struct NpmLock {
    /// By folder; the empty one is the console itself.
    packages: BTreeMap<String, NpmPackage>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NpmPackage {
    version: String,
    license: String,
    dependencies: BTreeMap<String, String>,
}

impl NpmLock {
    /// The package that Node finds under `name` from `folder`, and its folder.
    fn resolve(&self, mut folder: &str, name: &str) -> Option<(&String, &NpmPackage)> {
        loop {
            let path = format!("{folder}/node_modules/{name}");
            let found = self.packages.get_key_value(path.trim_start_matches('/'));
            if found.is_some() || folder.is_empty() {
                return found;
            }
            folder = folder.rsplit_once("/node_modules/").unwrap_or_default().0;
        }
    }
}

/// Components and their direct dependencies, by reference.
#[derive(Default)]
struct Bill {
    components: BTreeMap<String, Value>,
    dependencies: BTreeMap<String, BTreeSet<String>>,
}

impl Bill {
    fn new(crates: &Linked, npm: &NpmLock) -> Result<Self> {
        let mut bill = Self::default();
        for (it, dependencies) in &crates.0 {
            let id = reference(it);
            bill.add(&id, &it.name, &it.version, &it.licence);
            for dependency in dependencies {
                bill.link(&id, &reference(dependency));
            }
        }
        let own = |name: &str| {
            let found = crates.0.keys().find(|it| it.is_own && it.name == name);
            found
                .map(reference)
                .with_context(|| format!("cargo lists no crate {name}"))
        };
        for program in PROGRAMS {
            bill.link(ROOT, &own(program)?);
        }
        bill.link(&own(EBPF_HOST)?, &own(EBPF_CRATE)?);
        bill.add_npm_dependencies(npm, "", &own(CONSOLE_HOST)?)?;
        Ok(bill)
    }

    /// Follows only `dependencies`: the tools of the build and packages' peers are not bundled.
    fn add_npm_dependencies(&mut self, lock: &NpmLock, folder: &str, user: &str) -> Result<()> {
        let missing = |name: &str| format!("{NPM_LOCK} lacks the package {name:?}");
        let package = lock.packages.get(folder).with_context(|| missing(folder))?;
        for name in package.dependencies.keys() {
            let (folder, found) = lock.resolve(folder, name).with_context(|| missing(name))?;
            let id = purl("npm", name, &found.version);
            self.link(user, &id);
            if !self.components.contains_key(&id) {
                self.add(&id, name, &found.version, &found.license);
                self.add_npm_dependencies(lock, folder, &id)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, id: &str, name: &str, version: &str, licence: &str) {
        let mut component =
            json!({ "type": "library", "bom-ref": id, "name": name, "version": version });
        if id.starts_with("pkg:") {
            component["purl"] = json!(id);
        }
        if !licence.is_empty() {
            // Older crates write a slash for SPDX's OR.
            let choices = Vec::from_iter(licence.split('/').map(str::trim));
            component["licenses"] = json!([{ "expression": choices.join(" OR ") }]);
        }
        self.components.insert(id.to_owned(), component);
        self.dependencies.entry(id.to_owned()).or_default();
    }

    fn link(&mut self, user: &str, dependency: &str) {
        let dependencies = self.dependencies.entry(user.to_owned()).or_default();
        dependencies.insert(dependency.to_owned());
    }

    fn document(&self, arch: Arch, commit: Option<&str>) -> Value {
        let dependencies = self.dependencies.iter();
        let dependencies = dependencies.map(|(id, all)| json!({ "ref": id, "dependsOn": all }));
        json!({
            "bomFormat": "CycloneDX",
            "specVersion": "1.6",
            "version": 1,
            "metadata": { "component": {
                "type": "application", "bom-ref": ROOT, "name": "weft", "version": VERSION,
                "licenses": [{ "expression": env!("CARGO_PKG_LICENSE") }],
                "properties": [
                    { "name": "weft:target", "value": arch.rust_target() },
                    { "name": "weft:commit", "value": commit.unwrap_or("unknown: not a release") },
                ],
            } },
            "components": Vec::from_iter(self.components.values()),
            "dependencies": Vec::from_iter(dependencies),
        })
    }
}

/// Weft's own crates get no package URL, which would name a stranger's crate on crates.io.
fn reference(it: &Crate) -> String {
    match it.is_own {
        true => format!("{}@{}", it.name, it.version),
        false => purl("cargo", &it.name, &it.version),
    }
}

/// A package URL, which escapes the `@` of npm's scopes and the `+` of a version's build metadata.
fn purl(kind: &str, name: &str, version: &str) -> String {
    let (name, version) = (name.replace('@', "%40"), version.replace('+', "%2B"));
    format!("pkg:{kind}/{name}@{version}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TREE: &str = "0 weft v1.0.0 (/src/control)|Apache-2.0|\n1 old v0.1.0+c.2|MIT / ISC|\n\
                        0 weft-netmanager v1.0.0 (/src/netmanager)|Apache-2.0|\n\
                        0 weft-cni v1.0.0 (/src/cni)|Apache-2.0|\n0 weft-ebpf v0.1.0 (/src/ebpf)||";

    fn bill(packages: Value) -> Result<Bill> {
        let lock = serde_json::from_value(json!({ "packages": packages }))?;
        Bill::new(&Linked::parse(TREE)?, &lock)
    }

    #[test]
    fn only_published_crates_get_a_package_url_and_licences_are_spdx() {
        let document = bill(json!({ "": {} })).unwrap().document(Arch::Arm64, None);
        let (old, cni) = (&document["components"][0], &document["components"][1]);
        assert_eq!(old["purl"], "pkg:cargo/old@0.1.0%2Bc.2");
        assert_eq!(old["licenses"], json!([{ "expression": "MIT OR ISC" }]));
        assert_eq!(
            (&cni["name"], &cni["purl"]),
            (&json!("weft-cni"), &Value::Null)
        );
    }

    #[test]
    fn the_console_brings_its_dependencies_as_node_finds_them_and_no_tools() {
        let bill = bill(json!({
            "": { "dependencies": { "@a/graph": "1", "list": "2" }, "devDependencies": { "tool": "1" } },
            "node_modules/@a/graph": { "version": "1.0.0", "dependencies": { "list": "1" } },
            "node_modules/@a/graph/node_modules/list": { "version": "1.0.0", "dependencies": { "@a/graph": "1" } },
            "node_modules/list": { "version": "2.0.0", "peerDependencies": { "peer": "1" } },
            "node_modules/peer": { "version": "1.0.0", "peer": true },
            "node_modules/tool": { "version": "1.0.0", "dev": true },
        }))
        .unwrap();
        let npm = Vec::from_iter(bill.components.keys().filter(|it| it.contains(":npm/")));
        let graph = "pkg:npm/%40a/graph@1.0.0";
        assert_eq!(npm, [graph, "pkg:npm/list@1.0.0", "pkg:npm/list@2.0.0"]);
        assert!(bill.dependencies["weft@1.0.0"].contains(graph));
        assert_eq!(
            Vec::from_iter(&bill.dependencies[graph]),
            ["pkg:npm/list@1.0.0"]
        );
    }

    #[test]
    fn a_dependency_that_is_not_locked_is_refused() {
        assert!(bill(json!({ "": { "dependencies": { "list": "2" } } })).is_err());
    }
}
