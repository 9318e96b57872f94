//! Installs the CNI plugin from a container: copies its binary and chains it after the cluster's plugins.
//!
//! ```text
//!  BIN/weft-cni              copied beside and renamed: a runtime may be about to start the old one
//!  CONF/10-x.conflist        { "plugins": [ ..., { "type": "weft-cni", "attach": "annotated", ... } ] }
//! ```
//!
//! The entry is added only once the node can attach pods, and is restored when the primary CNI rewrites its file.
//! Uninstalling removes only that entry. Runtimes read the first file of the folder.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

const PLUGIN: &str = "weft-cni";

/// The host's CNI paths.
#[derive(Clone, Debug)]
pub struct Install {
    /// The plugin that is copied.
    pub plugin: PathBuf,
    /// The runtime's folder of binaries.
    pub bin: PathBuf,
    /// The runtime's folder of configurations; `None` where Multus calls the plugin.
    pub conf: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("failed to {what} {path}")]
    File {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// There is no plugin list to append to.
    #[error(
        "{0} has no *.conflist yet: the cluster's own network writes one; a single plugin's *.conf cannot be chained to"
    )]
    NoChain(PathBuf),
    /// The file is not a valid plugin list.
    #[error("{path} is no list of plugins: {why}")]
    Form { path: PathBuf, why: String },
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InstallError {
    let path = path.to_owned();
    move |source| InstallError::File { what, path, source }
}

/// Replaces a file whole.
fn put(path: &Path, content: &[u8], mode: u32) -> Result<(), InstallError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // Runtimes do not read hidden files.
    let beside = path.with_file_name(format!(".{name}.weft"));
    let written = fs::write(&beside, content)
        .and_then(|()| fs::set_permissions(&beside, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::rename(&beside, path));
    written.map_err(failed("write", path))
}

impl Install {
    /// Copies the plugin, unless it is there as it is.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn copy(&self) -> Result<(), InstallError> {
        let own = fs::read(&self.plugin).map_err(failed("read", &self.plugin))?;
        let path = self.bin.join(PLUGIN);
        if fs::read(&path).is_ok_and(|there| there == own) {
            return Ok(());
        }
        put(&path, &own, 0o755)
    }

    /// Adds the plugin to the runtime's first configuration. Returns whether the file changed.
    ///
    /// The entry names the `namespaces` whose pods are all attached, so that the plugin knows them without a NetManager; `None`
    /// leaves them as they are.
    ///
    /// # Errors
    /// When there is no such file, or it cannot be changed.
    pub fn chain(
        &self,
        socket: &Path,
        namespaces: Option<&BTreeSet<String>>,
    ) -> Result<bool, InstallError> {
        let Some(conf) = &self.conf else {
            return Ok(false);
        };
        self.change(conf, |text| with_plugin(text, socket, namespaces))
    }

    /// Takes the plugin out of every configuration, then its binary.
    ///
    /// # Errors
    /// The first failure; the remaining steps still run.
    pub fn remove(&self) -> Result<(), InstallError> {
        let lists = self.conf.iter().flat_map(|conf| lists(conf));
        let mut result = Ok(());
        for path in lists {
            result = result.and(change(&path, without_plugin).map(|_| ()));
        }
        let path = self.bin.join(PLUGIN);
        let removed = match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(failed("remove", &path)(error))
            }
            _ => Ok(()),
        };
        result.and(removed)
    }

    fn change(
        &self,
        conf: &Path,
        edit: impl Fn(&str) -> Result<Option<String>, String>,
    ) -> Result<bool, InstallError> {
        let first = lists(conf).into_iter().next();
        change(
            &first.ok_or_else(|| InstallError::NoChain(conf.to_owned()))?,
            edit,
        )
    }
}

/// The lists of plugins in the order in which runtimes read them.
fn lists(conf: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(conf).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| {
        let is_hidden = path
            .file_name()
            .is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
        path.extension().is_some_and(|it| it == "conflist") && !is_hidden
    });
    paths.sort();
    paths
}

/// Applies `edit` to a file. Returns whether it changed.
fn change(
    path: &Path,
    edit: impl Fn(&str) -> Result<Option<String>, String>,
) -> Result<bool, InstallError> {
    let text = fs::read_to_string(path).map_err(failed("read", path))?;
    let edited = edit(&text).map_err(|why| InstallError::Form {
        path: path.to_owned(),
        why,
    })?;
    match edited {
        None => Ok(false),
        Some(text) => {
            let mode = fs::metadata(path).map_or(0o644, |it| it.permissions().mode() & 0o777);
            put(path, text.as_bytes(), mode).map(|()| true)
        }
    }
}

fn is_own(plugin: &Value) -> bool {
    plugin.get("type").is_some_and(|it| it == PLUGIN)
}

/// A list with the plugin in it; `None` where nothing changes.
fn with_plugin(
    text: &str,
    socket: &Path,
    namespaces: Option<&BTreeSet<String>>,
) -> Result<Option<String>, String> {
    edit(text, |plugins| {
        let before = plugins.clone();
        if !plugins.iter().any(is_own) {
            plugins.push(json!({
                "type": PLUGIN,
                "attach": "annotated",
                "ifname": "net1",
                "socket": socket,
                "capabilities": { "io.kubernetes.cri.pod-annotations": true },
            }));
        }
        if let Some((own, namespaces)) = plugins.iter_mut().find(|it| is_own(it)).zip(namespaces) {
            own["namespaces"] = json!(namespaces);
        }
        *plugins != before
    })
}

/// A list without the plugin; `None` where it is not in it.
fn without_plugin(text: &str) -> Result<Option<String>, String> {
    edit(text, |plugins| {
        let before = plugins.len();
        plugins.retain(|plugin| !is_own(plugin));
        plugins.len() != before
    })
}

fn edit(
    text: &str,
    change: impl FnOnce(&mut Vec<Value>) -> bool,
) -> Result<Option<String>, String> {
    let mut list: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let plugins = list.get_mut("plugins").and_then(Value::as_array_mut);
    let plugins = plugins.ok_or("it has no plugins")?;
    if !change(plugins) {
        return Ok(None);
    }
    let text = serde_json::to_string_pretty(&list).map_err(|error| error.to_string())?;
    Ok(Some(text + "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = r#"{"cniVersion":"1.0.0","name":"b","disableCheck":true,"plugins":[{"type":"bridge","x":1}]}"#;

    struct Host {
        dir: tempfile::TempDir,
        install: Install,
    }

    impl Host {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            for name in ["bin", "conf"] {
                fs::create_dir(path(name)).unwrap();
            }
            fs::write(path("own"), "new").unwrap();
            let install = Install {
                plugin: path("own"),
                bin: path("bin"),
                conf: Some(path("conf")),
            };
            Self { dir, install }
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(self.dir.path().join("conf").join(name), text).unwrap();
        }

        fn read(&self, name: &str) -> Value {
            let text = fs::read_to_string(self.dir.path().join("conf").join(name)).unwrap();
            serde_json::from_str(&text).unwrap()
        }

        fn chain(&self) -> Result<bool, InstallError> {
            self.install.chain(Path::new("/run/weft/cni.sock"), None)
        }
    }

    #[test]
    fn the_plugin_stands_behind_the_first_list_once_and_is_taken_out_alone() {
        let host = Host::new();
        let error = host.chain().unwrap_err().to_string();
        assert!(error.contains("no *.conflist yet"), "{error}");
        host.write("10-b.conflist", LIST);
        host.write("20-c.conflist", LIST);
        host.write("05-x.conf", "{}");
        host.write(".01-half.conflist", "{");
        assert!(host.chain().unwrap());
        assert!(!host.chain().unwrap());
        let chained = host.read("10-b.conflist");
        assert_eq!(chained["disableCheck"], true);
        assert_eq!(chained["plugins"][1]["type"], PLUGIN);
        assert_eq!(chained["plugins"].as_array().unwrap().len(), 2);
        let untouched: Value = serde_json::from_str(LIST).unwrap();
        assert_eq!(host.read("20-c.conflist"), untouched);
        host.install.copy().unwrap();
        host.install.remove().unwrap();
        host.install.remove().unwrap();
        assert_eq!(host.read("10-b.conflist"), untouched);
        assert!(!host.install.bin.join(PLUGIN).exists());
    }

    #[test]
    fn an_older_plugin_is_replaced_whole_and_can_be_executed() {
        let host = Host::new();
        let path = host.install.bin.join(PLUGIN);
        fs::write(&path, "old").unwrap();
        // A process that runs the old binary is unaffected.
        let old = fs::File::open(&path).unwrap();
        host.install.copy().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o755
        );
        assert_eq!(io::read_to_string(old).unwrap(), "old");
        assert_eq!(fs::read_dir(&host.install.bin).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_is_no_list_is_left_as_it_is() {
        let host = Host::new();
        for text in ["", "[]", r#"{"plugins":{}}"#] {
            host.write("10-b.conflist", text);
            assert!(
                matches!(host.chain(), Err(InstallError::Form { .. })),
                "{text}"
            );
            let path = host.dir.path().join("conf/10-b.conflist");
            assert_eq!(fs::read_to_string(path).unwrap(), text);
        }
    }
}
