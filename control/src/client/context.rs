//! `weft context` and its file: named sets of lead addresses and credentials.
//!
//! ```yaml
//! current: home
//! contexts:
//!   home: { leads: ["192.0.2.1:7000"], credentials: user-ann }
//!   ci: { leads: ["lead.example.com:7001"], token: ci.token, ca: ca.crt }
//! ```
//!
//! The file is `WEFT_CONFIG`, else `weft/config.yaml` in `XDG_CONFIG_HOME` or `~/.config`. Paths in it are relative to
//! its directory.

use std::{
    collections::BTreeMap,
    env, fs, io,
    path::{Path, PathBuf, absolute},
};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use control_model::goal::decode;
use netmanager_api::{
    cni::roamed_file,
    dial::{AddressBook, BookSources, HostPort},
};
use serde::{Deserialize, Serialize};
use weft_atomic_file::{AtomicFile, Fsync, Mode};
use weft_identity::fingerprint;

use crate::output::Output;

/// Lead addresses and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// A lead's address; several are tried in turn.
    #[arg(long = "lead", value_name = "HOST:PORT", value_delimiter = ',')]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) leads: Vec<HostPort>,
    /// The folder with tls.crt, tls.key and ca.crt, role user.
    #[arg(long, value_name = "DIR", conflicts_with = "token")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) credentials: Option<PathBuf>,
    /// A file with a token to use instead of a certificate.
    #[arg(long, value_name = "FILE", requires = "ca")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<PathBuf>,
    /// The mesh's ca.crt, for a token.
    #[arg(long, value_name = "FILE")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<PathBuf>,
}

impl Context {
    /// Whether it has credentials.
    pub(crate) fn asks(&self) -> bool {
        self.credentials.is_some() || self.token.is_some()
    }

    /// Applies `change` to every path.
    fn map_paths(mut self, change: impl Fn(&Path) -> io::Result<PathBuf>) -> io::Result<Self> {
        for path in [&mut self.credentials, &mut self.token, &mut self.ca]
            .into_iter()
            .flatten()
        {
            *path = change(path)?;
        }
        Ok(self)
    }
}

/// The configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// The default context.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// Reads the user's file; empty if there is none.
    pub(crate) fn read() -> anyhow::Result<Self> {
        let Some(path) = path() else {
            return Ok(Self::default());
        };
        let text = match fs::read(&path).and_then(|bytes| Ok(decode(&bytes)?)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(error).context(format!("failed to read {}", path.display())),
        };
        Self::parse(&text, path.parent().unwrap_or(Path::new("")))
            .with_context(|| format!("{} is not a valid configuration file", path.display()))
    }

    /// Reads the text of a file in `dir`.
    pub(crate) fn parse(text: &str, dir: &Path) -> anyhow::Result<Self> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let found: Self =
            serde_saphyr::from_str(text).map_err(|error| anyhow::anyhow!("{error}"))?;
        let contexts = found.contexts.into_iter();
        let contexts =
            contexts.map(|(name, it)| Ok((name, it.map_paths(|path| Ok(dir.join(path)))?)));
        Ok(Self {
            current: found.current,
            contexts: contexts.collect::<io::Result<_>>()?,
        })
    }

    pub(crate) fn get(&self, name: &str) -> anyhow::Result<Context> {
        let known: Vec<_> = self.contexts.keys().map(String::as_str).collect();
        let found = self.contexts.get(name).cloned();
        found.with_context(|| match known.is_empty() {
            true => format!("there is no context {name:?}: weft context set makes one"),
            false => format!(
                "there is no context {name:?}; available contexts: {}",
                known.join(", ")
            ),
        })
    }

    /// The default context.
    pub(crate) fn current(&self) -> anyhow::Result<Option<Context>> {
        self.current.as_ref().map(|name| self.get(name)).transpose()
    }

    pub(crate) fn is_current(&self, name: &str) -> bool {
        self.current.as_deref() == Some(name)
    }

    /// Adds a context, which becomes the current one if there is none. Refuses a name that has other credentials.
    pub(crate) fn with_new(mut self, name: &str, context: Context) -> anyhow::Result<Self> {
        let known = self.contexts.get(name);
        ensure!(
            known.is_none_or(|it| it.credentials == context.credentials),
            "context {name} belongs to another mesh: choose another --mesh, or run weft context remove {name}"
        );
        let known = self.contexts.entry(name.to_owned());
        let known = known.or_insert_with(|| context.clone());
        if !context.leads.iter().all(|it| known.leads.contains(it)) {
            known.leads = context.leads;
        }
        self.current.get_or_insert_with(|| name.to_owned());
        Ok(self)
    }

    /// Adds or updates a context, and makes it the current one. Refuses a name that has other credentials.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn with_current(mut self, name: &str, context: Context) -> anyhow::Result<Self> {
        let known = self.contexts.insert(name.to_owned(), context.clone());
        ensure!(
            known.is_none_or(|it| it.credentials == context.credentials),
            "context {name} has other credentials: give the new one another name, or run weft context remove {name}"
        );
        self.current = Some(name.to_owned());
        Ok(self)
    }

    /// Replaces the file atomically.
    pub(crate) fn write(&self) -> anyhow::Result<()> {
        let path = path().context("there is no home directory: set WEFT_CONFIG to a file")?;
        let failed = || format!("failed to write {}", path.display());
        let text = serde_saphyr::to_string(self).with_context(failed)?;
        let dir = path.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(dir).with_context(failed)?;
        // Preserve a symbolic link.
        let path = fs::canonicalize(&path).unwrap_or_else(|_| path.clone());
        let file = AtomicFile::new(path, Fsync::Content).mode(Mode::Masked(0o600));
        file.write(text.as_bytes()).with_context(failed)
    }
}

/// The addresses of a context's leads, with those that it has learned. They are kept beside the configuration file.
pub(crate) fn address_book(context: &Context) -> AddressBook {
    let name = fingerprint(format!("{:?}{:?}", context.credentials, context.leads).as_bytes());
    let file = path().map(|it| it.with_file_name("leads").join(format!("{name:.16}.json")));
    let sources = BookSources {
        file,
        roamed: Some(roamed_file(Path::new("/run/weft/cni.sock"))),
        may_be_local: Path::new("/etc/weft/lead/tls.crt").exists(),
    };
    AddressBook::open(context.leads.clone(), sources)
}

/// A folder for credentials, beside the configuration file.
#[cfg(feature = "kubernetes")]
pub(crate) fn credentials_dir(name: &str) -> anyhow::Result<PathBuf> {
    let file = path().context("there is no home directory: set WEFT_CONFIG to a file")?;
    Ok(absolute(file)?.with_file_name("credentials").join(name))
}

fn path() -> Option<PathBuf> {
    let given = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    if let Some(path) = given("WEFT_CONFIG") {
        return Some(path.into());
    }
    let base = given("XDG_CONFIG_HOME").map(PathBuf::from);
    let base = base.or_else(|| Some(env::home_dir()?.join(".config")))?;
    Some(base.join("weft/config.yaml"))
}

/// Manages contexts: named lead addresses and credentials for other commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Lists the contexts; * is the current one.
    List(Output),
    /// Creates a context or updates the given fields; the first context becomes the current one.
    Set(Set),
    /// Makes a context the current one.
    Use(ContextName),
    /// Removes a context, but not the files that it refers to.
    Remove(ContextName),
}

#[derive(Debug, Args)]
pub(crate) struct ContextName {
    /// The context.
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The context.
    name: String,
    #[command(flatten)]
    context: Context,
}

impl Command {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut all = Contexts::read()?;
        match self {
            Self::List(Output { format }) if !format.is_text() => {
                return format.print(&serde_json::to_value(&all)?, "");
            }
            Self::List(_) => {
                for (name, context) in &all.contexts {
                    let mark = if all.current.as_ref() == Some(name) {
                        "*"
                    } else {
                        " "
                    };
                    let leads: Vec<_> = context.leads.iter().map(ToString::to_string).collect();
                    println!("{mark} {name}  {}", leads.join(","));
                }
                if all.contexts.is_empty() {
                    println!("nothing there");
                }
                return Ok(());
            }
            Self::Set(Set { name, context }) => {
                let typed = context.map_paths(|path| absolute(path))?;
                ensure!(!name.is_empty(), "a context needs a name");
                let known = all.contexts.entry(name.clone()).or_default();
                if !typed.leads.is_empty() {
                    known.leads.clone_from(&typed.leads);
                }
                if typed.asks() {
                    (known.credentials, known.token) = (typed.credentials, typed.token);
                    known.ca = typed.ca;
                }
                if known.leads.is_empty() || !known.asks() {
                    bail!("context {name} needs --lead, and --credentials or --token and --ca");
                }
                all.current.get_or_insert(name);
            }
            Self::Use(ContextName { name }) => {
                all.get(&name)?;
                all.current = Some(name);
            }
            Self::Remove(ContextName { name }) => {
                all.get(&name)?;
                all.contexts.remove(&name);
                all.current.take_if(|current| *current == name);
            }
        }
        all.write()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_as_it_is_written_and_names_what_is_beside_it() {
        let text = "current: a\ncontexts:\n  a:\n    leads: ['[::1]:7000', 'lead.example.com:443']\n    credentials: ann\n";
        let all = Contexts::parse(text, Path::new("/x")).unwrap();
        let context = all.current().unwrap().unwrap();
        assert_eq!(context.credentials, Some("/x/ann".into()));
        let written = serde_saphyr::to_string(&all).unwrap();
        assert_eq!(Contexts::parse(&written, Path::new("/y")).unwrap(), all);
        assert_eq!(
            Contexts::parse(" \n", Path::new("")).unwrap(),
            Contexts::default()
        );
    }

    #[test]
    fn an_unknown_field_is_named() {
        let error = Contexts::parse("contexts: { a: { lead: x } }", Path::new("")).unwrap_err();
        assert!(error.to_string().contains("lead"), "{error}");
    }
}
