//! Encodes reports for the lead stream: in full at first and periodically, as deltas in between.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::stream::FromAgent;
use control_model::report::Report;

/// Interval between full reports, which repair any divergence at the lead.
const RESYNC: Duration = Duration::from_secs(300);

/// The delta state of one stream.
#[derive(Debug, Default)]
pub(crate) struct ReportEncoder {
    last: Option<SentReport>,
}

/// The report that the lead has once a message is sent.
#[derive(Clone, Debug)]
pub(crate) struct SentReport {
    report: Arc<Report>,
    /// Time of the last full report.
    whole_at: Instant,
    /// Nodes and instances sent in deltas since then.
    named: usize,
}

impl ReportEncoder {
    /// Whether there is nothing new in `report`.
    pub(crate) fn knows(&self, report: &Arc<Report>) -> bool {
        let last = self.last.as_ref();
        last.is_some_and(|last| Arc::ptr_eq(&last.report, report) || last.report == *report)
    }

    /// Encodes `report`, changed or not. Pass the second value to [`ReportEncoder::mark_sent`] once the message is sent.
    pub(crate) fn next(&self, report: Arc<Report>, now: Instant) -> (FromAgent, SentReport) {
        let last = self.last.as_ref();
        let last = last.filter(|it| now.duration_since(it.whole_at) < RESYNC);
        let changes = last.and_then(|last| {
            let changes = report.since(&last.report, &BTreeSet::new());
            // Beyond this, the deltas cost as much as a full report.
            let is_much = last.named + changes.len() > report.nodes.len() + report.instances.len();
            (changes.is_empty() || !is_much).then_some((last, changes))
        });
        let Some((last, changes)) = changes else {
            let message = FromAgent::Report((*report).clone());
            let encoded = SentReport {
                report,
                whole_at: now,
                named: 0,
            };
            return (message, encoded);
        };
        let encoded = SentReport {
            report,
            whole_at: last.whole_at,
            named: last.named + changes.len(),
        };
        (FromAgent::Changes(changes), encoded)
    }

    pub(crate) fn mark_sent(&mut self, encoded: SentReport) {
        self.last = Some(encoded);
    }
}

#[cfg(test)]
mod tests {
    use control_model::{
        name::InstanceId,
        report::{Changes, InstanceReport, Phase},
    };

    use super::*;

    fn report(phases: &[Phase]) -> Arc<Report> {
        let instance = |(instance, phase): (u32, &Phase)| {
            InstanceReport::new(
                InstanceId {
                    service: "default/shop/front".to_owned(),
                    instance,
                    epoch: 1,
                },
                "",
                *phase,
                "",
            )
        };
        Arc::new(Report {
            instances: (0..).zip(phases).map(instance).collect(),
            ..Report::default()
        })
    }

    /// The encoding of each report, sent the given number of seconds after the first.
    fn encodings(reports: &[(u64, &[Phase])]) -> Vec<Option<usize>> {
        let mut encoder = ReportEncoder::default();
        let start = Instant::now();
        let say = |(seconds, phases): &(u64, &[Phase])| {
            let now = start + Duration::from_secs(*seconds);
            let (message, encoded) = encoder.next(report(phases), now);
            encoder.mark_sent(encoded);
            match message {
                FromAgent::Changes(Changes { instances, .. }) => Some(instances.len()),
                _ => None,
            }
        };
        reports.iter().map(say).collect()
    }

    #[test]
    fn all_is_said_at_first_after_a_while_and_when_much_has_changed() {
        let (a, b) = (
            [Phase::Starting, Phase::Ready],
            [Phase::Ready, Phase::Ready],
        );
        let reports: [(u64, &[Phase]); 7] = [
            (0, &a),
            (1, &b),
            (2, &b),
            (3, &a),
            (4, &b),
            (5, &a),
            (305, &a),
        ];
        let want = [None, Some(1), Some(0), Some(1), None, Some(1), None];
        assert_eq!(encodings(&reports), want);
    }
}
