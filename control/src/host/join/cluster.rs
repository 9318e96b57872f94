//! The settings of a cluster's first host, which runs its agent.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use clap::Args;
use control_api::join::address_list;
use control_model::name::Name;
use netmanager_api::dial::HostPort;
use serde_json::json;
use weft_agent::config::Config;

use super::{
    host::{AGENT, WORKER},
    network,
    node::NodeOptions,
    settings::{AGENT_ENV, AGENT_YAML, Expected, Settings},
};

const AGENT_PORT: u16 = 7001;

#[derive(Debug, Args)]
pub(crate) struct ClusterOptions {
    /// The cluster's tier, for constraints.tier; defaults to edge.
    #[arg(long, value_parser = ["cloud", "fog", "edge"])]
    tier: Option<String>,
    /// The cluster's region, for constraints.residency: an ISO 3166 code or a name of your own; defaults to unknown.
    #[arg(long, value_name = "REGION", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    region: Option<String>,
    /// The address on which the agent listens for the cluster's hosts; defaults to port 7001 of all addresses.
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) node: NodeOptions,
    /// Further lines of the agent's file, from a backup.
    #[arg(skip)]
    pub(crate) restored: String,
}

impl ClusterOptions {
    /// Plans the settings of the agent and the NetManager. `reached_at` is an address that other hosts use for this one.
    pub(crate) fn plan(
        &self,
        settings: &mut Settings<'_>,
        (cluster, node): (&Name, &str),
        leads: &[HostPort],
        reached_at: Option<IpAddr>,
    ) -> anyhow::Result<()> {
        let host = settings.host;
        host.refuse_unit(WORKER)?;
        let everywhere = || SocketAddr::new(network::wildcard(), AGENT_PORT);
        let listen = self.listen.unwrap_or_else(everywhere);
        host.check_port(AGENT, listen, "--listen")?;
        let values = [
            ("LEADS", address_list(leads)),
            ("LISTEN", listen.to_string()),
        ];
        let renewal = ("--node-credentials", "/etc/weft/node".to_owned());
        settings.env(AGENT_ENV, &values, &[renewal])?;

        let text = self.agent_yaml(cluster, node)? + &self.restored;
        Config::parse(&text, AGENT_YAML.name.as_ref())?;
        let mut expected = self.node.expected(node);
        expected.push(Expected::new(&["cluster"], cluster.as_str()));
        for (fact, given) in [("tier", &self.tier), ("region", &self.region)] {
            expected.extend(given.iter().map(|it| Expected::new(&["facts", fact], it)));
        }
        settings.yaml(AGENT_YAML, text, &expected)?;

        let mut agent = listen;
        if self.listen.is_none() || listen.ip() == Ipv4Addr::UNSPECIFIED {
            agent.set_ip(Ipv4Addr::LOCALHOST.into());
        } else if listen.ip().is_unspecified() {
            agent.set_ip(std::net::Ipv6Addr::LOCALHOST.into());
        }
        let reached_at = self.listen.map(|it| it.ip()).or(reached_at);
        self.node
            .netmanager_env(settings, node, &agent.into(), reached_at)
    }

    fn agent_yaml(&self, cluster: &Name, node: &str) -> anyhow::Result<String> {
        let (cluster, tier) = (json!(cluster), self.tier.as_deref().unwrap_or("edge"));
        let region = json!(self.region.as_deref().unwrap_or("unknown"));
        let driver = self.node.driver_yaml(node, "/run/weft/agent")?;
        Ok(format!(
            "# The name in the agent's certificate.
cluster: {cluster}

# Inputs of placement among clusters. The agent reads them again when this file changes.
facts:
  tier: {tier}
  region: {region}
  # Placeholders: micro-EUR per vCPU and hour, milliwatts per busy vCPU, grams of CO2 equivalent per kWh.
  cpu_price_ueur_h: 30000
  cpu_power_mw: 5000
  carbon_g_kwh: 300

{driver}"
        ))
    }
}
