//! The tables of clusters and nodes.

use control_api::http::{Cluster, ClusterFigure, Node};
use control_model::{
    facts::{Figure, stated::StatedFacts},
    goal::location::Location,
};

use super::{
    paths,
    table::{Rows, or_dash},
    units::{bandwidth, exact, moment, rounded, span},
};

impl Rows for Cluster {
    const HEADER: &'static [&'static str] = &[
        "CLUSTER",
        "STATE",
        "TIER",
        "REGION",
        "NODES",
        "INSTANCES",
        "IPV4",
        "CERTIFICATE ENDS",
    ];

    fn row(&self) -> Vec<String> {
        let state = match (self.leaving_since_ms, self.drained_since_ms) {
            (Some(_), _) => format!("{}, leaving", self.state),
            (None, Some(_)) => format!("{}, drained", self.state),
            (None, None) if self.is_offline => "offline".to_owned(),
            (None, None) => self.state.clone(),
        };
        vec![
            self.name.clone(),
            state,
            format!("{:?}", self.tier).to_lowercase(),
            self.region.clone(),
            match self.is_offline {
                true => format!("?/{}", self.nodes),
                false => format!("{}/{}", self.ready, self.nodes),
            },
            self.bindings.to_string(),
            self.without_ipv4
                .clone()
                .unwrap_or_else(|| "yes".to_owned()),
            or_dash(self.certificate_ends_ms.map(moment)),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let since = self.lost_since_ms.filter(|_| self.is_offline).map(moment);
        Vec::from_iter(since.map(|it| {
            format!(
                "{} is offline since {it} UTC; it keeps what it runs",
                self.name
            )
        }))
    }

    const WIDE_HEADER: &'static [&'static str] = &[
        "UPLINK",
        "AVAILABLE",
        "PRICE",
        "POWER",
        "CARBON",
        "LOCATION",
        "STATED",
    ];

    fn wide_row(&self) -> Vec<String> {
        let figure = |figure: Figure, places: u32, unit: &str| {
            let found = self.figures.iter().find(|it| it.name == figure.as_str());
            or_dash(
                found.map(|it| format!("{} {unit} ({})", rounded(it.value, places), origin(it))),
            )
        };
        vec![
            uplink(self),
            or_dash(self.downtime_ppm.map(availability)),
            figure(Figure::CpuPrice, 6, "EUR/h"),
            figure(Figure::Power, 3, "W"),
            figure(Figure::Carbon, 0, "g/kWh"),
            or_dash(self.location.map(|it| Location {
                latitude_udeg: it.latitude_udeg,
                longitude_udeg: it.longitude_udeg,
            })),
            or_dash(self.stated.clone().map(StatedFacts::from)),
        ]
    }

    fn wide_notes(all: &[Self]) -> Vec<String> {
        let figures = all
            .iter()
            .flat_map(|it| it.figures.iter().map(move |figure| (it, figure)));
        let note = |(cluster, figure): (&Self, &ClusterFigure)| {
            let problem = figure.problem.as_ref()?;
            Some(format!(
                "{}: {} is not updated from source {}: {problem}; the declared figure holds meanwhile",
                cluster.name, figure.name, figure.source
            ))
        };
        figures.filter_map(note).collect()
    }
}

/// The stated uplink, and each direction that traffic has filled.
fn uplink(cluster: &Cluster) -> String {
    let measured = cluster.measured_uplink.iter().map(|it| {
        let learnt = it
            .capacity_bps
            .map(|it| format!("learnt {} ", bandwidth(it)));
        let state = if it.is_full { " (full)" } else { "" };
        format!("{}{}{state}", learnt.unwrap_or_default(), it.direction)
    });
    let parts = Vec::from_iter(
        cluster
            .uplink_bps
            .map(bandwidth)
            .into_iter()
            .chain(measured),
    );
    or_dash((!parts.is_empty()).then(|| parts.join(", ")))
}

/// A figure's source and age, or the reason why it is the declared one.
fn origin(figure: &ClusterFigure) -> String {
    let source = &figure.source;
    match (&figure.problem, figure.age_ms) {
        (Some(_), _) => format!("declared; {source} not in use"),
        (None, Some(age_ms)) => format!("{source}, {} old", span(age_ms)),
        (None, None) if source == "declared" || figure.read_ms.is_some() => source.clone(),
        (None, None) => format!("declared; waiting for {source}"),
    }
}

/// A percentage that reads 100 only without downtime.
fn availability(downtime_ppm: u32) -> String {
    let percent = exact(1_000_000_u32.saturating_sub(downtime_ppm), 4);
    format!("{}%", percent.trim_end_matches('0').trim_end_matches('.'))
}

impl Rows for Node {
    const HEADER: &'static [&'static str] = &[
        "NODE", "NUMBER", "READY", "CPU", "MEMORY", "GPUS", "TUNNEL", "TABLE", "PATHS", "ARCH",
        "RUNTIME", "STATE",
    ];

    fn row(&self) -> Vec<String> {
        vec![
            format!("{}/{}", self.cluster, self.name),
            self.number.to_string(),
            match (self.is_offline, self.ready) {
                (true, _) => "offline",
                (false, true) => "yes",
                (false, false) => "no",
            }
            .to_owned(),
            format!("{}m", self.cpu_milli),
            format!("{}Mi", self.memory_bytes >> 20),
            self.gpus.to_string(),
            or_dash(self.tunnel),
            format!("{}.{}", self.applied[0], self.applied[1]),
            or_dash(paths::cell(&self.paths)),
            or_dash(self.arch.as_ref()),
            or_dash(self.runtime.as_ref()),
            match (self.is_leaving, self.drained_since_ms, &self.pressure) {
                (true, ..) => "leaving".to_owned(),
                _ if self.table_failure.is_some() => "table-failed".to_owned(),
                (false, Some(_), _) => "drained".to_owned(),
                (false, None, Some(resource)) => format!("{resource}-pressure"),
                (false, None, None) => "active".to_owned(),
            },
        ]
    }

    const WIDE_HEADER: &'static [&'static str] = &["VERSION", "LABELS"];

    fn wide_row(&self) -> Vec<String> {
        let labels = self
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        vec![
            or_dash(self.version.as_ref()),
            labels.collect::<Vec<_>>().join("\n"),
        ]
    }

    fn summary(all: &[Self]) -> Vec<String> {
        let successors = all.iter().filter(|it| it.is_successor);
        let successors = successors.map(|it| {
            format!(
                "{}/{} has taken over as its cluster's agent",
                it.cluster, it.name
            )
        });
        successors.chain(paths::faults(all)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wide_cluster_has_the_source_and_age_of_each_figure() {
        let cluster = json!({
            "name": "edge", "state": "ready", "tier": "edge", "region": "GB", "labels": {}, "session": 1, "nodes": 1,
            "ready": 1, "bindings": 0, "reported_ms": 1, "uplink_bps": 1_000_000_000, "downtime_ppm": 300,
            "location": { "latitude_udeg": 51_507_400, "longitude_udeg": -127_800 },
            "figures": [
                { "name": "cpu_price_ueur_h", "value": 40_000, "source": "declared" },
                { "name": "cpu_power_mw", "value": 9_500, "source": "kepler", "read_ms": 1, "age_ms": 9, "problem": "it is stale" },
                { "name": "carbon_g_kwh", "value": 142, "source": "great_britain", "read_ms": 1, "age_ms": 1_500_000 },
            ],
        });
        let mut all: [Cluster; 1] = [serde_json::from_value(cluster).unwrap()];
        assert_eq!(
            all[0].wide_row(),
            [
                "1Gbps",
                "99.97%",
                "0.04 EUR/h (declared)",
                "9.5 W (declared; kepler not in use)",
                "142 g/kWh (great_britain, 25 min old)",
                "51.5074,-0.1278",
                "-",
            ]
        );
        assert_eq!(
            Cluster::wide_notes(&all),
            [
                "edge: cpu_power_mw is not updated from source kepler: it is stale; the declared figure holds meanwhile"
            ]
        );
        let carbon = &mut all[0].figures[2];
        (carbon.read_ms, carbon.age_ms) = (None, None);
        assert_eq!(origin(carbon), "declared; waiting for great_britain");
        assert_eq!([0, 1_000_000].map(availability), ["100%", "0%"]);
    }
}
