//! A claim carries its [stamp and mark](control_model::copy) in an annotation.

use control_model::{
    copy::{CopyFacts, Mark, Stamp},
    copy_order::{CopyOrder, Mismatch, Verdict},
};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::ObjectMeta, jiff::Timestamp};
use serde_json::{Value, json};

use crate::metadata;

/// Its value is the claim's [`CopyFacts`], as JSON.
const COPY: &str = "weft.dev/copy";

pub(super) fn read(metadata: &ObjectMeta) -> CopyFacts {
    let stored = metadata::annotation(metadata, COPY).and_then(|it| serde_json::from_str(it).ok());
    CopyFacts {
        aside: None,
        is_terminating: metadata.deletion_timestamp.is_some(),
        ..stored.unwrap_or_default()
    }
}

/// The facts of a claim once `order` has been accepted; `None` if they stay.
///
/// # Errors
/// If it is not the ordered copy. Weft cannot set a claim aside.
pub(super) fn accept(
    order: &CopyOrder,
    found: Option<&CopyFacts>,
) -> Result<Option<CopyFacts>, Mismatch> {
    if order.judge(found)? == Verdict::Replace {
        return Err(Mismatch::Other);
    }
    let own = found.cloned().unwrap_or_default();
    let (stamp, mark) = (
        order.restamp(own.stamp.as_ref()),
        Mark::opened(own.mark, order.transfer),
    );
    let is_changed = stamp.is_some() || mark.is_some();
    Ok(is_changed.then(|| started(stamp.or(own.stamp), mark.or(own.mark))))
}

/// The facts of a claim on which a pod starts now.
pub(super) fn started(stamp: Option<Stamp>, mark: Option<Mark>) -> CopyFacts {
    CopyFacts {
        stamp,
        mark,
        used_s: Timestamp::now().as_second().try_into().ok(),
        ..CopyFacts::default()
    }
}

/// Adds the annotation to a claim or to its patch.
pub(super) fn write(claim: &mut Value, facts: &CopyFacts) {
    let text = serde_json::to_string(facts).expect("it has no map");
    claim["metadata"]["annotations"][COPY] = json!(text);
}
