//! The tables of tokens, quotas, secrets, revocations and the audit log.

use control_api::http::{AuditEntry, Quota, ReusableJoinString, Revocation, Secret, Token};
use control_model::facts::stated::StatedFacts;

use super::{
    table::{Rows, or_dash},
    units::moment,
};

impl Rows for Token {
    const HEADER: &'static [&'static str] = &["TOKEN", "ACCESS", "CREATED", "EXPIRES"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.access.clone(),
            moment(self.created_ms),
            moment(self.expires_ms),
        ]
    }
}

impl Rows for ReusableJoinString {
    const HEADER: &'static [&'static str] = &["NAME", "STATE", "USED", "EXPIRES", "STATED"];

    fn row(&self) -> Vec<String> {
        let stated = StatedFacts::from(self.stated.clone());
        vec![
            self.name.clone(),
            self.state.clone(),
            format!("{}/{}", self.clusters.len(), self.uses),
            moment(self.expires_ms),
            or_dash((!stated.is_empty()).then_some(stated)),
        ]
    }
}

impl Rows for Quota {
    const HEADER: &'static [&'static str] = &[
        "NAMESPACE",
        "APPLICATIONS",
        "INSTANCES",
        "CPU",
        "MEMORY",
        "GPUS",
    ];

    fn row(&self) -> Vec<String> {
        let Self {
            namespace,
            most,
            used,
        } = self;
        let count = |used, most: Option<u64>| of(used, most.map(|most| most.to_string()));
        let counted = |used: Option<u64>| used.map(|used| used.to_string());
        vec![
            namespace.clone(),
            count(counted(used.applications), most.applications),
            count(counted(used.instances), most.instances),
            of(used.cpu.clone(), most.cpu.clone()),
            of(used.memory.clone(), most.memory.clone()),
            count(counted(used.gpus), most.gpus),
        ]
    }
}

/// Formats usage and limit; a dash means no limit.
fn of(used: Option<String>, most: Option<String>) -> String {
    format!("{} of {}", or_dash(used), or_dash(most))
}

impl Rows for Secret {
    const HEADER: &'static [&'static str] = &["SECRET", "SET", "SERVICES", "SITES"];

    fn row(&self) -> Vec<String> {
        vec![
            format!("{}/{}", self.namespace, self.name),
            moment(self.changed_ms),
            self.services.join("\n"),
            Vec::from_iter(
                self.generated
                    .then_some("(generated)")
                    .into_iter()
                    .chain(self.clusters.iter().map(String::as_str)),
            )
            .join("\n"),
        ]
    }
}

impl Rows for Revocation {
    const HEADER: &'static [&'static str] = &["HOLDER", "ISSUED UNTIL", "CERTIFICATE"];

    fn row(&self) -> Vec<String> {
        vec![
            self.holder.clone(),
            or_dash(self.issued_until_ms.map(moment)),
            or_dash(self.certificate.as_ref()),
        ]
    }
}

impl Rows for AuditEntry {
    const HEADER: &'static [&'static str] = &["REVISION", "WHEN", "WHO", "WHAT"];

    fn row(&self) -> Vec<String> {
        let [incarnation, index] = self.revision;
        vec![
            format!("{incarnation}.{index}"),
            moment(self.at_ms),
            self.by.clone(),
            self.what.clone(),
        ]
    }
}
