//! The cost of the receiver's check: connections between two nodes, of which the backend's admits 1,000 sites.
//!
//! Both cases use one pair of nodes and one table, and differ only in the flag that puts the rules in force. Two pairs
//! would also compare their tunnels.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Result, ensure};
use netmanager_api::table::Peer;
use weft_netmanager::datapath::AdmissionMaps;
use weft_tests::{live_maps::Admission, mesh::service::block4};
use wireguard_control::KeyPair;

use crate::{figures::Figures, load::Metric, rounds::Rounds, tunnel};

pub(crate) const CHECKED: &str = "two nodes, 1,000 sites";
pub(crate) const UNCHECKED: &str = "two nodes, unchecked";

/// With the client's own.
const SITES: usize = 1_000;

pub(crate) fn measure(binaries: &Path, rounds: Rounds, figures: &mut Figures) -> Result<()> {
    let mut case = tunnel::vip(binaries)?;
    let backend = &mut case.machines[1];
    let numbers = backend.node.number + 1..;
    backend.admit(numbers.take(SITES - 1).map(silent_site))?;
    let maps = backend.node.maps();
    let rules = AdmissionMaps::open(&maps.folder)?.read()?;
    let sites = BTreeSet::from_iter(rules.sites.values()).len();
    ensure!(sites == SITES, "the kernel has {sites} of {SITES} sites");
    ensure!(
        maps.admission() == Admission::Checked,
        "the rules are not in force"
    );
    let (names, metrics) = ([CHECKED, UNCHECKED], [Metric::Connections]);
    rounds.interleave(&names, &metrics, figures, |index, metric, family, time| {
        let admission = [Admission::Checked, Admission::Unchecked][index];
        maps.set_admission(admission);
        let value = case.measure(metric, family, time)?;
        ensure!(maps.admission() == admission, "the daemon rewrote the flag");
        Ok(value)
    })
}

/// A cluster of one node whose tunnel has no known address.
fn silent_site(number: u32) -> Peer {
    Peer {
        number,
        name: format!("site-{number}/n{number}"),
        public_key: KeyPair::generate().public.to_base64(),
        endpoint: None,
        blocks4: vec![block4(number)],
        carbon_g_kwh: None,
    }
}
