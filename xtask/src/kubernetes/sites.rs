//! Any number of one-node clusters that come and go, each behind a router with one forwarded port.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::command::stdout_of;

use super::{
    cluster::{Cluster, wait},
    testbed::{LEADS_PORT, NODE_PORT, PATIENCE, prepare, shell},
};
use crate::demo::{
    mesh::text,
    report::{Report, seconds},
};

pub(super) struct Sites {
    clusters: RefCell<BTreeMap<String, Rc<Cluster>>>,
    /// The leads' address of each cluster that there has been, as `BERLIN`.
    addresses: RefCell<BTreeMap<String, String>>,
    pub(super) report: Report,
    programs: PathBuf,
    pub(super) folder: PathBuf,
    pub(super) built: PathBuf,
}

impl Sites {
    pub(super) fn new(built: &Path) -> Result<Self> {
        let (programs, folder) = prepare(built)?;
        Ok(Self {
            clusters: RefCell::default(),
            addresses: RefCell::default(),
            report: Report::new(false),
            programs,
            folder,
            built: built.to_owned(),
        })
    }

    /// Starts a cluster with all images and the namespace shop. It gets the lowest free public address.
    pub(super) fn up(&self, name: &str, reserved_mcpu: usize) -> Result<Rc<Cluster>> {
        let cluster = Rc::new(Cluster::of_one_node(name, &self.programs, reserved_mcpu)?);
        cluster.import(&self.folder)?;
        cluster.connect()?;
        cluster.forward("tcp", LEADS_PORT, ("n1", NODE_PORT))?;
        cluster.provide_lead_volumes()?;
        cluster.kubectl("create namespace shop")?;
        let address = format!("{}:{LEADS_PORT}", cluster.public_address()?);
        self.addresses
            .borrow_mut()
            .insert(name.to_uppercase(), address);
        self.clusters
            .borrow_mut()
            .insert(name.to_owned(), cluster.clone());
        Ok(cluster)
    }

    pub(super) fn cluster(&self, name: &str) -> Result<Rc<Cluster>> {
        let found = self.clusters.borrow().get(name).cloned();
        found.with_context(|| format!("cluster {name} is not up"))
    }

    /// Cuts a cluster off, so that it closes no connection, and then ends it with all its disks.
    pub(super) fn destroy(&self, name: &str) -> Result<()> {
        self.cluster(name)?.set_uplink("down")?;
        let cluster = self
            .clusters
            .borrow_mut()
            .remove(name)
            .and_then(Rc::into_inner);
        cluster
            .map(drop)
            .with_context(|| format!("the story still holds cluster {name}"))
    }

    /// Makes a router drop UDP, so that only the leads' relays join its node to others.
    pub(super) fn block_udp(name: &str) -> Result<()> {
        let rule = format!(
            "netns exec k8s-{name}-router nft insert rule inet router through meta l4proto udp drop"
        );
        stdout_of(Command::new("ip").args(rule.split(' '))).map(drop)
    }

    /// Runs a script as a reader of the manual would.
    pub(super) fn shell(&self, script: &str) -> Result<String> {
        let clusters = self.clusters.borrow();
        let configs = clusters
            .values()
            .map(|it| it.kubeconfig().display().to_string());
        let mut command = shell(script, &self.programs, &self.built)?;
        command
            .env("KUBECONFIG", Vec::from_iter(configs).join(":"))
            .envs(&*self.addresses.borrow());
        stdout_of(&mut command)
    }

    /// The items of a list, by the current context.
    pub(super) fn listed(&self, command: &str) -> Result<Vec<Value>> {
        let list: Value =
            serde_json::from_str(&self.shell(&format!("weft {command} -o json 2>/dev/null"))?)?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    pub(super) fn leader(&self) -> Result<String> {
        let leads = self.listed("lead list")?;
        let leader = leads.iter().find(|it| it["role"] == "leader");
        Ok(text(leader.context("there is no leader")?, "name").to_owned())
    }

    /// Fails unless these are the voters, and all answer.
    pub(super) fn has_leads(&self, names: &[&str]) -> Result<()> {
        let leads = self.listed("lead list")?;
        let is_voter = |name: &&str| {
            leads
                .iter()
                .any(|it| it["name"] == *name && it["role"] != "learner" && it["answers"] == true)
        };
        ensure!(
            leads.len() == names.len() && names.iter().all(is_voter),
            "{}",
            self.shell("weft lead list")?
        );
        Ok(())
    }

    pub(super) fn is_in_mesh(&self, cluster: &str) -> Result<()> {
        let nodes = self.listed("get nodes")?;
        ensure!(
            nodes
                .iter()
                .any(|it| it["cluster"] == cluster && it["ready"] == true),
            "the node of {cluster} is not ready"
        );
        Ok(())
    }

    /// Claims something that must come to hold, and returns the time; the story ends where it does not.
    pub(super) fn soon(&self, claim: &str, look: impl FnMut() -> Result<()>) -> Result<Duration> {
        let waited = wait(PATIENCE, look).map(|((), took)| took);
        let seen = waited
            .as_ref()
            .map(|it| seconds(*it))
            .map_err(|error| format!("{error:#}"));
        self.report.claim(claim, seen);
        waited.with_context(|| format!("the rest builds on this: {claim}"))
    }

    /// Leaves the clusters up.
    pub(super) fn keep(&self) {
        let clusters = self.clusters.take().into_values();
        clusters.filter_map(Rc::into_inner).for_each(Cluster::keep);
    }
}
