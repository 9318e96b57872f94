//! The Prometheus exporter of all daemons: values are read at scrape time and encoded by `prometheus-client`.
//!
//! A `GET` of any path returns all metrics in exposition format 0.0.4; `docs/metrics.md` lists them. Every series has a
//! label that identifies the daemon. A family has at most [`MAX_SERIES`] series, so a large mesh cannot flood a
//! scraper. Omitted series are counted.

mod server;

use std::fmt;

pub use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::{
    collector::Collector,
    encoding::{
        DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeMetric, prometheus_text,
    },
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};

pub use self::server::serve;

/// Limit per family.
pub const MAX_SERIES: usize = 20_000;

/// Bucket bounds from a fast disk write up to a request timeout, seconds.
pub const LATENCY_BUCKETS: [f64; 14] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

#[derive(Clone, Copy, Debug)]
pub struct Family {
    /// Its name, with the unit.
    pub name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// Its labels besides the one that every series has.
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

/// The last family of every scrape.
pub const LEFT_OUT: Family = Family {
    name: "weft_series_left_out",
    kind: "gauge",
    labels: &[],
    help: "Series omitted from this scrape because a metric exceeded the limit of 20,000 series.",
};

/// The families of a daemon, as constants: name, kind, labels and help of each, in the order in which they are written.
#[macro_export]
macro_rules! families {
    ($($constant:ident: $name:literal $kind:literal [$($label:literal),*] $help:literal;)*) => {
        $(pub(super) const $constant: $crate::metrics::Family = $crate::metrics::Family {
            name: $name,
            kind: $kind,
            labels: &[$($label),*],
            help: $help,
        };)*
        /// Every family, in the order in which they are written.
        #[cfg(test)]
        pub(super) const ALL: &[$crate::metrics::Family] =
            &[$($constant,)* $crate::metrics::LEFT_OUT];
    };
}

/// The value of a counter or gauge: `u32`, `u64`, `usize` or a float.
pub trait Value:
    EncodeCounterValue + EncodeGaugeValue + fmt::Debug + Send + Sync + 'static
{
}

impl<V: EncodeCounterValue + EncodeGaugeValue + fmt::Debug + Send + Sync + 'static> Value for V {}

/// A family's series in one scrape. Unlike the library's `Family`, it keeps their order and is described even if empty.
#[derive(Debug)]
struct Snapshot<const N: usize, M> {
    family: Family,
    kind: MetricType,
    series: Vec<([String; N], M)>,
}

impl<const N: usize, M: EncodeMetric + fmt::Debug + Send + Sync + 'static> Collector
    for Snapshot<N, M>
{
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let family = &self.family;
        // The encoder appends the suffix of counters.
        let name = family.name.trim_end_matches("_total");
        let mut encoder = encoder.encode_descriptor(name, family.help, None, self.kind)?;
        for (values, metric) in &self.series {
            let labels: Vec<_> = family.labels.iter().copied().zip(values).collect();
            metric.encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// The families of one scrape.
#[derive(Debug)]
pub struct Text {
    registry: Registry,
    left_out: usize,
}

impl Text {
    /// An empty one, whose series have `label` with `value`.
    #[must_use]
    pub fn of(label: &'static str, value: &str) -> Self {
        let own = (label.into(), value.to_owned().into());
        Self {
            registry: Registry::with_labels(std::iter::once(own)),
            left_out: 0,
        }
    }

    fn register<const N: usize, M>(
        &mut self,
        family: &Family,
        kind: MetricType,
        series: impl IntoIterator<Item = ([String; N], M)>,
    ) where
        Snapshot<N, M>: Collector,
    {
        debug_assert_eq!(N, family.labels.len(), "{}", family.name);
        debug_assert_eq!(kind.as_str(), family.kind, "{}", family.name);
        let mut series = series.into_iter().fuse();
        self.registry.register_collector(Box::new(Snapshot {
            family: *family,
            kind,
            series: series.by_ref().take(MAX_SERIES).collect(),
        }));
        self.left_out += series.count();
    }

    /// Adds a family of counters or gauges. A series is its label values, in the family's order, and its value.
    pub fn family<const N: usize, V: Value>(
        &mut self,
        family: &Family,
        series: impl IntoIterator<Item = ([String; N], V)>,
    ) {
        let series = series.into_iter();
        if family.kind == "counter" {
            let counters = series.map(|(labels, value)| (labels, ConstCounter::new(value)));
            self.register(family, MetricType::Counter, counters);
        } else {
            let gauges = series.map(|(labels, value)| (labels, ConstGauge::new(value)));
            self.register(family, MetricType::Gauge, gauges);
        }
    }

    /// Adds a family of one series.
    pub fn single(&mut self, family: &Family, value: impl Value) {
        self.family(family, [([], value)]);
    }

    /// Adds a family of one series, or of none while there is no value.
    pub fn maybe(&mut self, family: &Family, value: Option<impl Value>) {
        self.family(family, value.map(|value| ([], value)));
    }

    pub fn histogram(&mut self, family: &Family, histogram: &Histogram) {
        self.register(family, MetricType::Histogram, [([], histogram.clone())]);
    }

    /// Encodes the families without [`LEFT_OUT`], to precede another text that has it.
    #[must_use]
    pub fn part(self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.registry)
            .expect("writing to a string cannot fail");
        text
    }

    #[must_use]
    pub fn end(mut self) -> String {
        self.single(&LEFT_OUT, self.left_out);
        self.part()
    }
}

#[cfg(test)]
mod tests {
    use weft_testkit::metrics::parse;

    use super::*;

    families! {
        REFUSED: "weft_refused_packets_total" "counter" ["reason"]
            "Packets\\\n.";
        TOOK: "weft_took_seconds" "histogram" []
            "Latency.";
    }

    #[test]
    fn a_family_is_cut_where_it_would_flood_and_says_so() {
        let mut text = Text::of("node", "n\"1");
        let series = (0..MAX_SERIES + 3).map(|n| ([n.to_string()], 1_u32));
        text.family(&REFUSED, series);
        let text = text.end();
        let lines = text.lines().filter(|line| line.starts_with(REFUSED.name));
        assert_eq!(lines.count(), MAX_SERIES);
        assert!(
            text.contains("weft_series_left_out{node=\"n\\\"1\"} 3\n"),
            "{}",
            &text[text.len() - 99..]
        );
    }

    #[test]
    fn a_histogram_counts_what_is_up_to_each_bound() {
        let histogram = Histogram::new([0.00025, 1.0]);
        for value in [0.0, 0.0, 1.0, 1.5, 500.0] {
            histogram.observe(value);
        }
        let mut text = Text::of("lead", "a");
        text.histogram(&TOOK, &histogram);
        let families = parse(&text.end()).unwrap();
        let last = ALL.last().map(|family| family.name);
        assert_eq!(last, Some(LEFT_OUT.name), "every list ends with it");
        let series = |rest: &str, value: f64| (format!("weft_took_seconds_{rest}"), value);
        assert_eq!(
            families["weft_took_seconds"],
            [
                series("bucket{lead=\"a\",le=\"0.00025\"}", 2.0),
                series("bucket{lead=\"a\",le=\"1\"}", 3.0),
                series("bucket{lead=\"a\",le=\"+Inf\"}", 5.0),
                series("sum{lead=\"a\"}", 502.5),
                series("count{lead=\"a\"}", 5.0),
            ]
        );
    }

    #[test]
    fn label_values_and_help_are_escaped_once() {
        let mut text = Text::of("node", "n1");
        text.family(&REFUSED, [(["\"\\\n".to_owned()], u64::MAX)]);
        let expected = r#"# HELP weft_refused_packets_total Packets\\\n.
# TYPE weft_refused_packets_total counter
weft_refused_packets_total{node="n1",reason="\"\\\n"} 18446744073709551615
"#;
        assert_eq!(text.part(), expected);
    }

    #[test]
    fn the_parser_refuses_what_is_wrong() {
        let head = "# HELP a_total x\n# TYPE a_total counter\n";
        for bad in [
            "a_total{x=\"1\"} 2",
            "# HELP a x\n# TYPE a counter",
            &format!("{head}a_total{{x=\"1\"}} two"),
            &format!("{head}a_total{{x=\"1}} 2"),
            &format!("{head}a_total{{x-y=\"1\"}} 2"),
            &format!("{head}a_total{{x=\"1\"}} 2\na_total{{x=\"1\"}} 3"),
            &format!("{head}b_total{{x=\"1\"}} 2"),
            &format!("{head}a_total_sum{{x=\"1\"}} 2"),
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
