//! The `facts` of the agent's file as people write them. Placement decides on integers, so decimals are rounded here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use control_model::{
    facts::{ClusterFacts, Figure, NodePool, SourceStatus},
    goal::{
        Bandwidth, Requests, Tier,
        location::{Location, WrittenLocation},
        yaml::Numeral,
    },
    name::Name,
    placement::{Load, Total},
};
use serde::{Deserialize, Deserializer, de};

#[derive(Deserialize)]
#[serde(remote = "ClusterFacts", deny_unknown_fields)]
pub(super) struct WrittenFacts {
    #[serde(deserialize_with = "tier")]
    tier: Tier,
    region: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "rounded")]
    cpu_price_ueur_h: u64,
    #[serde(default, deserialize_with = "rounded")]
    memory_price_ueur_h: u64,
    #[serde(default, deserialize_with = "rounded")]
    egress_price_ueur_gib: u64,
    #[serde(deserialize_with = "rounded")]
    cpu_power_mw: u64,
    #[serde(deserialize_with = "rounded")]
    carbon_g_kwh: u64,
    #[serde(default)]
    prefixes: Vec<ipnet::IpNet>,
    #[serde(default, rename = "uplink", deserialize_with = "uplink")]
    uplink_bps: Option<u64>,
    #[serde(skip)]
    sources: BTreeMap<Figure, SourceStatus>,
    #[serde(default, deserialize_with = "location")]
    location: Option<Location>,
    #[serde(skip)]
    namespaces: Option<BTreeSet<Name>>,
    #[serde(default, deserialize_with = "node_pools")]
    node_pools: Vec<NodePool>,
    #[serde(skip)]
    total: Total,
    #[serde(skip)]
    is_mobile: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenPool {
    labels: BTreeMap<String, String>,
    arch: Option<String>,
    cpu: Numeral,
    memory: Numeral,
    #[serde(default)]
    gpus: u32,
    max_nodes: u32,
}

fn node_pools<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NodePool>, D::Error> {
    fn quantity<Q: FromStr<Err: fmt::Display>, E: de::Error>(
        field: &str,
        Numeral(text): &Numeral,
    ) -> Result<Q, E> {
        text.parse()
            .map_err(|error| E::custom(format!("{field}: {error}")))
    }
    let pool = |it: WrittenPool| {
        let (cpu, memory) = (quantity("cpu", &it.cpu)?, quantity("memory", &it.memory)?);
        Ok(NodePool {
            labels: it.labels,
            arch: it.arch.unwrap_or_else(|| "amd64".to_owned()),
            allocatable: Load::of(&Requests {
                cpu,
                memory,
                gpus: it.gpus,
                ..Requests::default()
            }),
            max_nodes: it.max_nodes,
        })
    };
    Vec::deserialize(deserializer)?
        .into_iter()
        .map(pool)
        .collect()
}

fn uplink<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let uplink: Bandwidth = text.parse().map_err(de::Error::custom)?;
    Ok(Some(uplink.as_bps()))
}

fn location<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Location>, D::Error> {
    Ok(Option::<WrittenLocation>::deserialize(deserializer)?.map(|it| it.0))
}

fn tier<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Tier, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.to_ascii_lowercase().as_str() {
        "cloud" => Ok(Tier::Cloud),
        "fog" => Ok(Tier::Fog),
        "edge" => Ok(Tier::Edge),
        _ => Err(de::Error::custom(format!(
            "{text:?} is not known: use cloud, fog, edge"
        ))),
    }
}

fn rounded<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let Numeral(text) = Numeral::deserialize(deserializer)?;
    if let Ok(whole) = text.parse() {
        return Ok(whole);
    }
    let number = text.parse::<f64>().ok();
    let Some(number) = number.filter(|it| (0.0..u64::MAX as f64).contains(it)) else {
        return Err(de::Error::custom(format!(
            "{text:?} is not a number of 0 or more: write it as in 212 or 212.5, without a unit"
        )));
    };
    let whole = number.round() as u64;
    if whole == 0 && number > 0.0 {
        tracing::warn!(
            number,
            help = "write 0.04 EUR as 40000, and 5 W as 5000",
            "a number under `facts` in the agent's configuration is rounded to 0: prices are in micro-EUR, power is in milliwatts"
        );
    }
    Ok(whole)
}
