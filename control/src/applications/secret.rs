//! `weft secret`: values that goal files name, and that are never shown.

use std::{
    fs,
    io::{self, IsTerminal, Read, stdin},
    path::PathBuf,
    str::FromStr,
};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use control_api::http::{Changed, Secret as Shown};
use control_model::{
    goal::decode,
    name::{Name, NameError},
};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::{
    client::{ApiRequest, Leads},
    show,
    user::Common,
};

/// Manages secrets: values that goal files refer to and that are never shown.
#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Sets a secret from standard input or a file. Instances that start afterwards get the new value, and a fleet rolls it out in waves.
    Set(Set),
    /// Lists the names of all secrets, and who uses them.
    List(List),
    /// Deletes a secret. Running instances keep it; new instances that need it do not start.
    Delete(Delete),
}

impl Secret {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Set(set) => set.run(),
            Self::List(List { common }) => {
                common.answer(&ApiRequest::get("/v1/secrets"), show::list::<Shown>)
            }
            Self::Delete(delete) => delete.run(),
        }
    }
}

/// The name of a secret, in the namespace `default` unless it names one.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SecretName {
    namespace: Name,
    name: Name,
}

impl FromStr for SecretName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
        Ok(Self {
            namespace: namespace.parse()?,
            name: name.parse()?,
        })
    }
}

impl SecretName {
    /// Its path below `/v1/secrets`, and its name in messages.
    fn in_cluster(&self, cluster: Option<&Name>) -> (String, String) {
        match cluster {
            Some(it) => (
                format!("{self}/clusters/{it}"),
                format!("{self} of cluster {it}"),
            ),
            None => (self.to_string(), self.to_string()),
        }
    }
}

impl std::fmt::Display for SecretName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The secret's name; the namespace defaults to `default`.
    #[arg(value_name = "[NAMESPACE/]NAME")]
    name: SecretName,
    /// The file with the secret's exact value; by default standard input.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Makes a secret for imagePullSecrets: the value that is read is the password or token for this registry.
    #[arg(long, value_name = "HOST[:PORT]", requires = "docker_username")]
    docker_server: Option<String>,
    /// The user name at the image registry of --docker-server.
    #[arg(long, value_name = "USER", requires = "docker_server")]
    docker_username: Option<String>,
    /// Sets the value that the members of fleets get in this cluster alone.
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<Name>,
    /// Reads no value: the members of fleets get a random one in each cluster, or a new one in that of --cluster.
    #[arg(long, conflicts_with_all = ["file", "docker_server"])]
    generate: bool,
    /// Skips the waves: all sites of a fleet restart with the value at once, and no rollback brings the old one back.
    #[arg(long, conflicts_with_all = ["cluster", "generate"])]
    now: bool,
    #[command(flatten)]
    common: Common,
}

impl Set {
    fn value(&self) -> anyhow::Result<Vec<u8>> {
        let value = match &self.file {
            Some(file) => {
                fs::read(file).with_context(|| format!("failed to read {}", file.display()))?
            }
            None => read().context("failed to read standard input")?,
        };
        ensure!(
            !value.is_empty(),
            "the secret's value is empty: nothing is set"
        );
        Ok(match (&self.docker_server, &self.docker_username) {
            (Some(server), Some(user)) => registry_login(server, user, &value)?.into_bytes(),
            _ => value,
        })
    }

    fn run(self) -> anyhow::Result<()> {
        let (mut path, name) = self.name.in_cluster(self.cluster.as_ref());
        let value = match self.generate {
            true => Vec::new(),
            false => self.value()?,
        };
        path += match (self.generate, &self.cluster) {
            (true, Some(_)) => "?generate=true",
            (true, None) => "/generate",
            (false, _) if self.now => "?now=true",
            (false, _) => "",
        };
        let leads = &self.common.leads;
        let changed = super::fleet::noting_revisions(leads, || set(leads, &path, value))?;
        let text = |changed: &Changed| match changed.changed {
            true if self.now => format!(
                "secret {name} is set, and the fleets that use it restart; other instances get it after weft restart"
            ),
            true if self.cluster.is_some() || self.generate => {
                format!("secret {name} is set; running instances get it after weft restart")
            }
            true => format!(
                "secret {name} is set; running instances outside fleets get it after weft restart"
            ),
            false if self.generate => {
                format!(
                    "secret {name} is generated already, and keeps its values; for a new one in a site, add --cluster"
                )
            }
            false => format!("secret {name} had that value already"),
        };
        self.common.write(&changed, text)
    }
}

/// `name` is namespace/name, and may have a query.
pub(crate) fn set(leads: &Leads, name: &str, value: Vec<u8>) -> anyhow::Result<Changed> {
    let path = format!("/v1/secrets/{name}");
    leads.ask(&ApiRequest::post(&path).body("application/octet-stream", value))
}

/// Docker's `config.json`. The password loses its final line break, as with `docker login --password-stdin`.
fn registry_login(server: &str, user: &str, password: &[u8]) -> anyhow::Result<String> {
    let password = decode(password).context("failed to read the registry password")?;
    let password = password.trim_end_matches(['\r', '\n']);
    ensure!(
        !password.is_empty(),
        "the registry password is empty: nothing is set"
    );
    Ok(weft_image::login_config(server, user, password)?)
}

/// Reads all of standard input, or one line without echo from a terminal.
fn read() -> io::Result<Vec<u8>> {
    let mut value = Vec::new();
    if !stdin().is_terminal() {
        stdin().read_to_end(&mut value)?;
        return Ok(value);
    }
    eprint!("value: ");
    let before = tcgetattr(stdin())?;
    let mut unseen = before.clone();
    unseen.local_modes.remove(LocalModes::ECHO);
    tcsetattr(stdin(), OptionalActions::Now, &unseen)?;
    let mut line = String::new();
    let read = stdin().read_line(&mut line);
    tcsetattr(stdin(), OptionalActions::Now, &before)?;
    eprintln!();
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).as_bytes().to_vec())
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The secret's name; the namespace defaults to `default`.
    #[arg(value_name = "[NAMESPACE/]NAME")]
    name: SecretName,
    /// Deletes only this cluster's value.
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<Name>,
    #[command(flatten)]
    common: Common,
}

impl Delete {
    fn run(self) -> anyhow::Result<()> {
        let (path, name) = self.name.in_cluster(self.cluster.as_ref());
        let path = format!("/v1/secrets/{path}");
        let ask = ApiRequest::delete(&path);
        let text = |changed: &Changed| match changed.changed {
            true => format!("secret {name} is deleted"),
            false => format!("there was no secret {name}"),
        };
        self.common.answer(&ask, text)
    }
}
