//! The name and the settings of the node on a joining host.

use std::{collections::BTreeMap, fs, net::IpAddr};

use anyhow::{Context, bail, ensure};
use clap::Args;
use control_model::name::Name;
use netmanager_api::dial::HostPort;
use serde_json::json;
use weft_identity::is_label;

use super::{
    host::{RESET, program},
    network,
    settings::{Expected, NETMANAGER_ENV, Settings},
};

#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    /// The node's name; defaults to the host name.
    #[arg(long, value_name = "NAME")]
    name: Option<Name>,
    /// A label of the node, for nodeSelector; may be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// The address by which other nodes reach this one, if it is not on the link of the default route.
    #[arg(long, value_name = "IP")]
    underlay: Option<IpAddr>,
}

/// Parses a label with the characters and lengths that Kubernetes allows.
fn label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    let is_word = |word: &str, most: usize| {
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
        word.len() <= most && word.chars().all(is_allowed)
    };
    let (prefix, name) = key.split_once('/').unwrap_or(("", key));
    ensure!(
        !name.is_empty() && is_word(prefix, 253) && is_word(name, 63) && is_word(value, 63),
        "write [PREFIX/]NAME=VALUE, with up to 63 letters, digits, '-', '_' and '.' in NAME and VALUE"
    );
    Ok((key.to_owned(), value.to_owned()))
}

/// The first part of a host name as a label; `None` if that tells no host from another.
fn label_of(host_name: &str) -> Option<String> {
    let first = host_name.trim().split('.').next()?.to_ascii_lowercase();
    let dashed = first.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let name = dashed[..dashed.len().min(63)].trim_matches('-');
    (is_label(name) && !["localhost", "none"].contains(&name)).then(|| name.to_owned())
}

impl NodeOptions {
    /// The node's name. `held` is the one in the certificate that this host has.
    pub(crate) fn name(&self, held: Option<&str>) -> anyhow::Result<String> {
        match (&self.name, held) {
            (Some(name), Some(held)) if name.as_str() != held => bail!(
                "--name {name}: this host has joined as node {held}; leave --name out, or, {RESET}"
            ),
            (_, Some(held)) => Ok(held.to_owned()),
            (Some(name), None) => Ok(name.to_string()),
            (None, None) => {
                let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
                let unfit = || {
                    format!(
                        "the host name {:?} is not a valid node name: give --name",
                        host.trim()
                    )
                };
                label_of(&host).with_context(unfit)
            }
        }
    }

    /// The `driver` of agent.yaml and worker.yaml.
    pub(crate) fn driver_yaml(&self, name: &str, run_dir: &str) -> anyhow::Result<String> {
        // JSON is YAML, and quotes names such as `no` and `1e3`.
        let (plugin, name) = (json!(program("weft-cni")?), json!(name));
        let labels = json!(BTreeMap::from_iter(self.labels.clone()));
        Ok(format!(
            "driver:
  local:
    run_dir: {run_dir}
    cni_plugin: {plugin}
    nodes:
      # Add cpu and memory to limit the part of this host that instances may request.
      - name: {name}
        cni_socket: /run/weft/cni.sock
        labels: {labels}
"
        ))
    }

    /// The fields that a file of the operator's must have in order to be kept.
    pub(crate) fn expected(&self, name: &str) -> Vec<Expected> {
        let field = |path: &[&str], value: &str| {
            Expected::new(&[&["driver", "local", "nodes", "0"], path].concat(), value)
        };
        let labels = self.labels.iter();
        let labels = labels.map(|(key, value)| field(&["labels", key], value));
        labels.chain([field(&["name"], name)]).collect()
    }

    /// Plans netmanager.env. `reached_at` is an address of this host that the cluster's other hosts use.
    pub(crate) fn netmanager_env(
        &self,
        settings: &mut Settings<'_>,
        name: &str,
        agent: &HostPort,
        reached_at: Option<IpAddr>,
    ) -> anyhow::Result<()> {
        let underlay = self
            .underlay
            .or_else(|| reached_at.filter(|it| network::is_on_another_link(*it)));
        let options = Vec::from_iter(underlay.map(|it| ("--underlay", it.to_string())));
        let values = [("NODE", name.to_owned()), ("AGENT", agent.to_string())];
        settings.env(NETMANAGER_ENV, &values, &options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_becomes_a_label_unless_it_names_no_host() {
        for (host, want) in [
            ("Pi_4.local\n", Some("pi-4")),
            ("-büro-", Some("b-ro")),
            (&format!("{}-b", "a".repeat(62)), Some(&"a".repeat(62))),
            ("localhost.localdomain", None),
            ("(none)", None),
            ("", None),
        ] {
            assert_eq!(label_of(host).as_deref(), want, "{host}");
        }
    }

    #[test]
    fn a_label_is_a_key_and_a_value_of_plain_characters() {
        for good in ["disk=ssd", "example.com/zone=a_1", "spare="] {
            assert!(label(good).is_ok(), "{good}");
        }
        for bad in ["disk", "=ssd", "a/b/c=d", "a=b c", "a=b\nc: d"] {
            assert!(label(bad).is_err(), "{bad}");
        }
    }
}
