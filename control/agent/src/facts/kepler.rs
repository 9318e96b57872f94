//! Samples a node's power from the Prometheus metrics of Kepler 0.10 and later.

use super::power::{Sample, is_counted};

const WATTS: &str = "kepler_node_cpu_watts";
const USAGE: &str = "kepler_node_cpu_usage_ratio";

/// The load and power of a node of `cpus` vCPUs.
pub(super) fn sample(metrics: &str, cpus: u32) -> Result<Sample, String> {
    let zones = series(metrics, WATTS).filter(|it| label(it.0, "zone").is_some_and(is_counted));
    let watts = zones.map(|it| it.1).reduce(|sum, watts| sum + watts);
    let usage: Vec<_> = series(metrics, USAGE).collect();
    let (Some(watts), &[(labels, ratio)]) = (watts, &usage[..]) else {
        return Err(format!(
            "the answer lacks {WATTS} or {USAGE} of exactly one node: set url to /metrics of Kepler 0.10 or later"
        ));
    };
    // One such sample would spoil the fit for a day.
    if !(0.0..=1.0).contains(&ratio) || !(0.0..=10_000.0).contains(&watts) {
        return Err(format!("{watts} W at a usage of {ratio} is impossible"));
    }
    Ok(Sample {
        node: label(labels, "node_name").unwrap_or_default().to_owned(),
        busy_vcpus: ratio * f64::from(cpus),
        watts,
    })
}

/// The labels and the value of each series of a metric.
fn series<'a>(metrics: &'a str, name: &'static str) -> impl Iterator<Item = (&'a str, f64)> {
    metrics.lines().filter_map(move |line| {
        let rest = line.strip_prefix(name)?;
        let (labels, rest) = match rest.strip_prefix('{') {
            Some(rest) => rest.rsplit_once('}')?,
            None => ("", rest.strip_prefix(' ')?),
        };
        Some((labels, rest.split_whitespace().next()?.parse::<f64>().ok()?))
    })
}

fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = labels.split(',').filter_map(|it| it.split_once('='));
    let (_, value) = pairs.find(|it| it.0.trim() == name)?;
    Some(value.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: &str = r#"# TYPE kepler_node_cpu_watts gauge
kepler_node_cpu_watts{node_name="n1",path="/sys/class/powercap/intel-rapl:0",zone="package"} 4.5e+01
kepler_node_cpu_watts{node_name="n1",path="/sys/class/powercap/intel-rapl:0:0",zone="core"} 30
kepler_node_cpu_watts{node_name="n1",path="/sys/class/powercap/intel-rapl:0:1",zone="dram"} 5 1800000000000
kepler_node_cpu_watts_max{node_name="n1",zone="package"} 900
kepler_pod_cpu_watts{node_name="n1",zone="package"} 7
kepler_node_cpu_usage_ratio{node_name="n1"} 0.25
"#;

    #[test]
    fn the_package_and_memory_of_the_node_count() {
        let expected = Sample {
            node: "n1".to_owned(),
            busy_vcpus: 4.0,
            watts: 50.0,
        };
        assert_eq!(sample(METRICS, 16), Ok(expected));
    }

    #[test]
    fn old_federated_and_impossible_metrics_are_refused() {
        for (metrics, problem) in [
            (
                "kepler_node_package_joules_total{package=\"0\"} 5".to_owned(),
                "0.10 or later",
            ),
            (METRICS.repeat(2), "exactly one node"),
            (METRICS.replace("4.5e+01", "NaN"), "impossible"),
            (METRICS.replace("0.25", "25"), "impossible"),
        ] {
            let error = sample(&metrics, 16).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
