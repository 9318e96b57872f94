//! Installs the CNI plugin from a container: copies its binary and chains it after the cluster's plugins.
//!
//! ```text
//!  BIN/weft-cni              copied beside and renamed: a runtime may be about to start the old one
//!  CONF/10-x.conflist        { "plugins": [ ..., { "type": "weft-cni", "attach": "annotated", ... } ] }
//! ```
//!
//! Runtimes read only the first `*.conf`, `*.conflist` or `*.json` of the folder. An entry whose binary the runtime does not find
//! fails every pod of the node, so it is added only if BIN holds the list's other plugins. [`Chainer`] restores it when the
//! primary CNI rewrites its file. Uninstalling removes only that entry.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use weft_atomic_file::{AtomicFile, Fsync, Mode};

mod chainer;

pub use chainer::Chainer;

const PLUGIN: &str = "weft-cni";
/// The plugin does nothing while this file lies beside it.
const DISABLED: &str = "weft-cni.disabled";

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
        "{0} has no *.conflist yet: the cluster's own network writes one; if it writes to another folder, name that one in --cni-conf (chart value node.cniConf)"
    )]
    NoChain(PathBuf),
    /// The runtime's configuration is a single plugin's.
    #[error(
        "the container runtime uses {0}, a single plugin's configuration, to which weft-cni cannot be added: make it a *.conflist"
    )]
    SinglePlugin(PathBuf),
    /// Nothing shows that the runtime looks for binaries in `bin`.
    #[error(
        "{bin} lacks the plugin {plugin:?} of {list}, so the runtime would not find weft-cni there: name the runtime's folder in --cni-bin (chart value node.cniBin); if it searches several, link that plugin into this one"
    )]
    WrongBin {
        bin: PathBuf,
        plugin: String,
        list: PathBuf,
    },
    /// The file is not a valid plugin list.
    #[error("{path} is not a CNI plugin list: {why}")]
    Form { path: PathBuf, why: String },
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InstallError {
    let path = path.to_owned();
    move |source| InstallError::File { what, path, source }
}

/// Replaces a file whole. After a power cut it has the old content or the new.
fn put(path: &Path, content: &[u8], mode: u32) -> Result<(), InstallError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // Runtimes do not read hidden files.
    let beside = path.with_file_name(format!(".{name}.weft"));
    // The entry must not outlast a power cut that its binary does not.
    AtomicFile::new(path, Fsync::All)
        .staged_at(beside)
        .mode(Mode::Exact(mode))
        .write(content)
        .map_err(failed("write", path))
}

fn remove_file(path: &Path) -> Result<(), InstallError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(error)),
        _ => Ok(()),
    }
}

impl Install {
    /// Copies the plugin, unless it is there as it is.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn copy(&self) -> Result<(), InstallError> {
        remove_file(&self.bin.join(DISABLED))?;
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
    /// When there is no such file, it cannot be changed, or the plugin would not work in it.
    pub fn chain(
        &self,
        socket: &Path,
        namespaces: Option<&BTreeSet<String>>,
    ) -> Result<bool, InstallError> {
        let Some(conf) = &self.conf else {
            return Ok(false);
        };
        let list = primary(conf).ok_or_else(|| InstallError::NoChain(conf.clone()))?;
        if !is_list(&list) {
            return Err(InstallError::SinglePlugin(list));
        }
        let text = fs::read_to_string(&list).map_err(failed("read", &list))?;
        if let Some(plugin) = self.missing_plugin(&text) {
            return Err(InstallError::WrongBin {
                bin: self.bin.clone(),
                plugin,
                list,
            });
        }
        if !self.bin.join(PLUGIN).exists() {
            self.copy()?;
        }
        rewrite(&list, with_plugin(&text, socket, namespaces))
    }

    /// True if the runtime's first configuration has the plugin.
    fn is_chained(&self) -> bool {
        let list = self.conf.as_deref().and_then(primary);
        let text = list.and_then(|it| fs::read_to_string(it).ok());
        text.is_some_and(|it| matches!(without_plugin(&it), Ok(Some(_))))
    }

    /// Takes the plugin out of every configuration, then its binary.
    ///
    /// # Errors
    /// The first failure; the remaining steps still run.
    pub fn remove(&self) -> Result<(), InstallError> {
        let result = self.conf.as_deref().map_or(Ok(()), unchain);
        [PLUGIN, DISABLED].iter().fold(result, |result, name| {
            result.and(remove_file(&self.bin.join(name)))
        })
    }

    /// Makes the plugin succeed without attaching anything, until the next [`Install::copy`].
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn disable(&self) -> Result<(), InstallError> {
        self.copy()?;
        put(&self.bin.join(DISABLED), b"Weft was uninstalled.\n", 0o644)
    }

    /// The first of a list's other plugins that is not in the folder of binaries.
    fn missing_plugin(&self, text: &str) -> Option<String> {
        let list: Value = serde_json::from_str(text).ok()?;
        let others = list["plugins"].as_array()?.iter().filter(|it| !is_own(it));
        // A link counts: k3s' links lead to paths that only the host has.
        others
            .filter_map(|it| it["type"].as_str())
            .find(|name| self.bin.join(name).symlink_metadata().is_err())
            .map(str::to_owned)
    }
}

/// Takes the plugin out of every configuration in a folder.
///
/// # Errors
/// The first failure; the remaining files are still changed.
pub fn unchain(conf: &Path) -> Result<(), InstallError> {
    let mut result = Ok(());
    for path in configurations(conf).iter().filter(|path| is_list(path)) {
        let text = fs::read_to_string(path).map_err(failed("read", path));
        let changed = text.and_then(|text| rewrite(path, without_plugin(&text)));
        result = result.and(changed.map(drop));
    }
    result
}

fn primary(conf: &Path) -> Option<PathBuf> {
    configurations(conf).into_iter().find(|it| !is_multus(it))
}

/// Multus' own file, which delegates to the one after it.
fn is_multus(path: &Path) -> bool {
    let config = || serde_json::from_slice::<Value>(&fs::read(path).ok()?).ok();
    !is_list(path)
        && config().is_some_and(|it| it["type"] == "multus" || it["type"] == "multus-shim")
}

fn is_list(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "conflist")
}

/// The network configurations in the order in which runtimes read them.
fn configurations(conf: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(conf).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| {
        let is_hidden = path
            .file_name()
            .is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
        let extension = path.extension().and_then(|it| it.to_str());
        matches!(extension, Some("conf" | "conflist" | "json")) && !is_hidden && !path.is_dir()
    });
    paths.sort();
    paths
}

/// Writes the result of an edit to its file. Returns whether it changed.
fn rewrite(path: &Path, edited: Result<Option<String>, String>) -> Result<bool, InstallError> {
    let edited = edited.map_err(|why| InstallError::Form {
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
            }));
        }
        for own in plugins.iter_mut().filter(|it| is_own(it)) {
            // Also in an entry that was written by hand: without it, the runtime passes no pod's annotation.
            if !own["capabilities"].is_object() {
                own["capabilities"] = json!({});
            }
            own["capabilities"]["io.kubernetes.cri.pod-annotations"] = json!(true);
            if let Some(namespaces) = namespaces {
                own["namespaces"] = json!(namespaces);
            }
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
mod tests;
