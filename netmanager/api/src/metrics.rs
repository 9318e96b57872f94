//! A minimal Prometheus exporter, shared by all daemons.
//!
//! A `GET` of any path returns all metrics in exposition format 0.0.4; `docs/metrics.md` lists them. Every series has a
//! label that identifies the daemon. A family has at most [`MAX_SERIES`] series, so a large mesh cannot flood a
//! scraper. Omitted series are counted.

#[cfg(test)]
pub(crate) mod read;

use std::{
    fmt::{Display, Write},
    io,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
    time::{sleep, timeout},
};

/// Limit per family.
pub const MAX_SERIES: usize = 20_000;
/// Timeout of a scrape.
const PATIENCE: Duration = Duration::from_secs(5);
/// The longest request that is read, bytes.
const MAX_REQUEST: usize = 8 << 10;
/// Back-off after a failed accept.
const EXHAUSTED: Duration = Duration::from_millis(100);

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
    help: "Series that were left out of this answer because their family has too many.",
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

#[derive(Debug)]
pub struct Text {
    out: String,
    /// The label that every series has.
    own: String,
    left_out: usize,
}

impl Text {
    /// An empty one, whose series have `label` with `value`.
    #[must_use]
    pub fn of(label: &str, value: &str) -> Self {
        Self {
            out: String::new(),
            own: format!("{label}=\"{}\"", escaped(value)),
            left_out: 0,
        }
    }

    fn head(&mut self, family: &Family) {
        let Family {
            name, kind, help, ..
        } = family;
        // Writing to a string cannot fail.
        let _ = writeln!(self.out, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes a family: the values of its labels in their order, and the value.
    pub fn family<const N: usize, V: Display>(
        &mut self,
        family: &Family,
        series: impl IntoIterator<Item = ([String; N], V)>,
    ) {
        debug_assert_eq!(N, family.labels.len(), "{}", family.name);
        self.head(family);
        for (number, (labels, value)) in series.into_iter().enumerate() {
            if number >= MAX_SERIES {
                self.left_out += 1;
                continue;
            }
            let _ = write!(self.out, "{}{{{}", family.name, self.own);
            for (label, value) in family.labels.iter().zip(&labels) {
                let _ = write!(self.out, ",{label}=\"{}\"", escaped(value));
            }
            let _ = writeln!(self.out, "}} {value}");
        }
    }

    /// Writes a family of one series.
    pub fn single(&mut self, family: &Family, value: impl Display) {
        self.family(family, [([], value)]);
    }

    /// Writes a family of one series, or of none while there is no value.
    pub fn maybe(&mut self, family: &Family, value: Option<impl Display>) {
        self.family(family, value.map(|value| ([], value)));
    }

    /// Writes a histogram, scaling its values down to the family's unit.
    pub fn histogram<const N: usize>(
        &mut self,
        family: &Family,
        histogram: &Histogram<N>,
        to_one: u32,
    ) {
        self.head(family);
        let (name, own) = (family.name, &self.own);
        let one = f64::from(to_one);
        let mut below = 0;
        for (bound, count) in histogram.bounds.iter().zip(&histogram.counts) {
            below += count.load(Ordering::Relaxed);
            let bound = *bound as f64 / one;
            let _ = writeln!(self.out, "{name}_bucket{{{own},le=\"{bound}\"}} {below}");
        }
        let all = below + histogram.above.load(Ordering::Relaxed);
        let sum = histogram.sum.load(Ordering::Relaxed) as f64 / one;
        let _ = writeln!(self.out, "{name}_bucket{{{own},le=\"+Inf\"}} {all}");
        let _ = writeln!(self.out, "{name}_sum{{{own}}} {sum}");
        let _ = writeln!(self.out, "{name}_count{{{own}}} {all}");
    }

    /// The families so far, to precede another text that is ended.
    #[must_use]
    pub fn part(self) -> String {
        self.out
    }

    #[must_use]
    pub fn end(mut self) -> String {
        let left_out = self.left_out;
        self.single(&LEFT_OUT, left_out);
        self.out
    }
}

/// A label's value as it is written between quotes.
fn escaped(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    for c in value.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str("\\n"),
            c => out.push(c),
        }
    }
    out
}

/// A lock-free histogram.
#[derive(Debug)]
pub struct Histogram<const N: usize> {
    bounds: [u64; N],
    /// Per bucket, not cumulative.
    counts: [AtomicU64; N],
    above: AtomicU64,
    sum: AtomicU64,
}

impl<const N: usize> Histogram<N> {
    /// `bounds` must be ascending.
    #[must_use]
    pub const fn new(bounds: [u64; N]) -> Self {
        Self {
            bounds,
            counts: [const { AtomicU64::new(0) }; N],
            above: AtomicU64::new(0),
            sum: AtomicU64::new(0),
        }
    }

    pub fn note(&self, value: u64) {
        let place = self.bounds.partition_point(|bound| *bound < value);
        let count = self.counts.get(place).unwrap_or(&self.above);
        count.fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Counts how long something took, in microseconds.
    pub fn note_time(&self, took: Duration) {
        self.note(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }
}

/// Bucket bounds from a fast disk write up to a request timeout, microseconds.
pub const TIMES_US: [u64; 14] = [
    250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000,
];

/// Serves scrapes one at a time, calling `scrape` for each, until the task is dropped.
pub async fn serve<F: Future<Output = String>>(listener: TcpListener, scrape: impl Fn() -> F) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a scraper");
                sleep(EXHAUSTED).await;
                continue;
            }
        };
        let text = scrape();
        attend(stream, text).await;
    }
}

/// Answers one scrape, with a timeout because others wait.
async fn attend(stream: impl AsyncRead + AsyncWrite + Unpin, text: impl Future<Output = String>) {
    let answered = timeout(PATIENCE, async { answer(stream, &text.await).await });
    match answered.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "a scraper went away"),
        Err(_) => tracing::debug!("a scraper was not answered in time"),
    }
}

async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, text: &str) -> io::Result<()> {
    let mut request = Vec::new();
    let mut part = [0; 1_024];
    while !request.windows(4).any(|end| end == b"\r\n\r\n") && request.len() < MAX_REQUEST {
        match stream.read(&mut part).await? {
            0 => break,
            read => request.extend_from_slice(&part[..read]),
        }
    }
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        text.len()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(text.as_bytes()).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::{read::parse, *};

    families! {
        REFUSED: "weft_refused_packets_total" "counter" ["reason"]
            "Packets.";
        TOOK: "weft_took_seconds" "histogram" []
            "How long it took.";
    }

    #[test]
    fn a_family_is_cut_where_it_would_flood_and_says_so() {
        let mut text = Text::of("node", "n\"1");
        let series = (0..MAX_SERIES + 3).map(|n| ([n.to_string()], 1));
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
        let histogram = Histogram::new([1_000, 2_000]);
        histogram.note_time(Duration::from_millis(1));
        for value in [0, 1_001, 2_001, 500_000] {
            histogram.note(value);
        }
        let mut text = Text::of("lead", "a");
        text.histogram(&TOOK, &histogram, 1_000_000);
        let families = parse(&text.end()).unwrap();
        let last = ALL.last().map(|family| family.name);
        assert_eq!(last, Some(LEFT_OUT.name), "every list ends with it");
        let series = |rest: &str, value: f64| (format!("weft_took_seconds_{rest}"), value);
        assert_eq!(
            families["weft_took_seconds"],
            [
                series("bucket{lead=\"a\",le=\"0.001\"}", 2.0),
                series("bucket{lead=\"a\",le=\"0.002\"}", 3.0),
                series("bucket{lead=\"a\",le=\"+Inf\"}", 5.0),
                series("sum{lead=\"a\"}", 0.504_002),
                series("count{lead=\"a\"}", 5.0),
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_daemon_that_says_nothing_does_not_hold_up_the_next_scraper() {
        let (_scraper, stream) = tokio::io::duplex(64);
        let attended = attend(stream, std::future::pending());
        assert!(timeout(2 * PATIENCE, attended).await.is_ok());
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
