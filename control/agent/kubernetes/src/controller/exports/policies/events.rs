//! The events that say who can call a service's isolated pods.

use std::collections::BTreeSet;

use control_api::declared::MAX_INGRESS_BYTES;
use control_model::text::listed;
use netmanager_api::table::ingress::{Ingress, IngressPolicy, IngressRule};

use crate::api::writes::{Object, Op};

/// The NetworkPolicies of one service's pods.
#[derive(Default)]
pub(super) struct Translation<'a> {
    pub(super) ingress: Ingress,
    pub(super) policies: BTreeSet<&'a Object>,
    pub(super) with_ip_blocks: BTreeSet<&'a str>,
    pub(super) has_open_pods: bool,
    pub(super) is_too_large: bool,
}

impl Translation<'_> {
    pub(super) fn names(&self) -> String {
        listed(self.policies.iter().map(|it| it.name.as_str()))
    }

    /// `pods` names them, `all` their callers without a policy, and `exempt` those that no policy binds.
    pub(super) fn events(&self, pods: &str, all: &str, exempt: &str) -> Vec<Op> {
        let (names, policies, mut limits) = (self.names(), &self.ingress.policies, Vec::new());
        if self.is_too_large {
            limits.push(format!("the rules of NetworkPolicy {names} exceed {} KiB, so they admit nobody to {pods}: use fewer rules", MAX_INGRESS_BYTES >> 10));
        }
        if !self.with_ip_blocks.is_empty() {
            limits.push(format!(
                "an ipBlock of NetworkPolicy {} admits nobody to {pods} by a VIP, whose callers have addresses of the mesh: select them by namespace or labels",
                listed(self.with_ip_blocks.iter().copied())
            ));
        }
        let some = if self.has_open_pods || policies.len() > 1 {
            "some of "
        } else {
            ""
        };
        let admitted =
            Vec::from_iter(policies.iter().map(|it| describe(it, all))).join(", and others ");
        let note = format!("by NetworkPolicy {names}, {some}{pods} admit {admitted}{exempt}");
        let summary =
            match some.is_empty() && exempt.is_empty() && policies.iter().all(BTreeSet::is_empty) {
                true => Op::Warn(
                    "NetworkPolicyEnforced",
                    format!("{note}: add an ingress rule for its callers"),
                ),
                false => Op::Inform("NetworkPolicyEnforced", note),
            };
        let limits = limits
            .into_iter()
            .map(|it| Op::Warn("NetworkPolicyStricter", it));
        limits.chain([summary]).collect()
    }
}

fn describe(policy: &IngressPolicy, all: &str) -> String {
    let rule = |rule: &IngressRule| {
        let mut text = rule.namespaces.as_ref().map_or(all.to_owned(), |names| {
            format!(
                "pods of namespace {}",
                listed(names.iter().map(String::as_str))
            )
        });
        if !rule.pods.selects_all() {
            text += &format!(" with {}", rule.pods);
        }
        if let Some(ports) = &rule.ports {
            let ranges = ports
                .iter()
                .map(|it| (it.0, it.1, it.1))
                .chain(rule.pod_ports.iter().copied());
            let ranges = ranges.map(|(protocol, first, last)| match first == last {
                true => format!("{first}/{protocol:?}"),
                false => format!("{first}-{last}/{protocol:?}"),
            });
            text += &format!(
                " on port {}",
                Vec::from_iter(ranges).join(", ").to_uppercase()
            );
        }
        text
    };
    match policy.is_empty() {
        true => "nobody".to_owned(),
        false => format!(
            "only {}",
            Vec::from_iter(policy.iter().map(rule)).join("; ")
        ),
    }
}
