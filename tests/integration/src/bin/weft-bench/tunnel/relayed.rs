//! A VIP on a node that only a relay reaches: the underlay carries nothing between the two.

use std::path::Path;

use anyhow::Result;
use weft_testkit::authority::Authority;
use weft_tests::{Netns, relay::Relay, topology};

use super::{VIP_RELAYED, vip_between};
use crate::{
    case::Case,
    mesh::{Machine, underlay},
};

const RELAY_HOST: u8 = 254;
const RELAY_PORT: u16 = 443;

/// Both nodes hang on a bridge in the relay's namespace. The relay is a thread of this process.
pub(crate) fn vip(binaries: &Path) -> Result<Case> {
    let (hub, authority) = (Netns::new("tunnel-relay")?, Authority::new());
    hub.ip("link add br0 up type bridge")?;
    topology::address(&hub, "br0", &format!("{}/24", underlay(RELAY_HOST)))?;
    let relay = Relay::start(&hub, RELAY_PORT, &authority.issue_files("relay/bench"));
    let start = |number: u8| -> Result<Machine> {
        let netns = topology::router("tunnel-relayed")?;
        topology::veth(&netns, "up0", &hub, &format!("node{number}"))?;
        // Isolated ports reach the bridge itself, but not each other.
        hub.ip(&format!("link set node{number} master br0"))?;
        hub.ip(&format!(
            "link set node{number} type bridge_slave isolated on"
        ))?;
        let credentials = authority.issue_files(&format!("node/bench/n{number}"));
        let credentials = format!("--credentials={}", credentials.display());
        let relay = format!("--relay={}:{RELAY_PORT}", underlay(RELAY_HOST));
        Machine::start(netns, number, binaries, &[&credentials, &relay])
    };
    let mut case = vip_between([start(1)?, start(2)?])?;
    case.name = VIP_RELAYED;
    case.fixtures.push(Box::new((relay, authority, hub)));
    Ok(case)
}
