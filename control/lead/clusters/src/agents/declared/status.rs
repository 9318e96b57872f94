//! A cluster's findings, and the election of its agent.

use control_api::declared::Exports;
use control_model::declared::{Notice, Severity};
use control_state::declared::Declaration;

use super::Round;

const MAX_NOTICES: usize = 64;
const MAX_TEXT_BYTES: usize = 1_024;

/// Notes the declarations that are due; returns the time of a later election than this agent's.
pub(super) fn compare(round: &mut Round<'_>, exports: &Exports) -> Option<i64> {
    let (declared, cluster) = (round.base.declared().declared(), round.cluster);
    let notices = bounded(&exports.notices);
    // No object could show a refusal; they are tried again.
    if !declared
        .notices
        .get(cluster)
        .into_iter()
        .flatten()
        .eq(&notices)
    {
        let _ = round.propose(Declaration::Notices(notices));
    }
    let (own, latest) = (
        exports.elected_ms?,
        declared.elected_ms.get(cluster).copied(),
    );
    if latest < Some(own) {
        let _ = round.propose(Declaration::Elected(own));
    }
    latest.filter(|it| *it > own)
}

fn bounded(notices: &[Notice]) -> Vec<Notice> {
    let cut = |text: &str| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
    let kept = notices.iter().take(MAX_NOTICES).map(|it| Notice {
        severity: it.severity,
        message: cut(&it.message),
        remedy: cut(&it.remedy),
    });
    let rest = notices.get(MAX_NOTICES).map(|next| Notice {
        severity: next.severity.max(Severity::Warning),
        message: format!(
            "it has {} more findings: see kubectl get events -A",
            notices.len() - MAX_NOTICES
        ),
        remedy: String::new(),
    });
    kept.chain(rest).collect()
}
