//! Turns writes that the API server denies, or that meet a user's object, into events.
//!
//! A listed namespace that is deleted and made again lacks the agent's RoleBinding.

use std::{collections::BTreeMap, time::Duration};

use super::{
    ownership::FOREIGN_NAME,
    request::{is_rbac_denial, rbac_remedy},
    writes::{Kind, Object, Op, Outcome, Write, WriteError},
};

const FORBIDDEN: &str = "Forbidden";
/// Helm may start the agent before it has made all RoleBindings.
const GRACE: Duration = Duration::from_secs(5);
/// Admission webhooks and policies choose their own status codes, so only the API server's wording marks a denial.
const DENIALS: [&str; 4] = ["denied", "forbidden", "webhook", "is invalid"];

/// The warning for each object that the agent may not write.
#[derive(Debug, Default)]
pub(crate) struct Denials(BTreeMap<Object, (&'static str, String)>);

impl Denials {
    pub(crate) fn note(&mut self, outcomes: &[Outcome]) {
        for (object, outcome) in outcomes {
            let is_denial = |error: &str| DENIALS.iter().any(|it| error.contains(it));
            let warning = match outcome {
                Err(WriteError::ForeignName(error)) => (FOREIGN_NAME, error.clone()),
                Err(WriteError::Other(error)) if is_rbac_denial(error) => {
                    (FORBIDDEN, rbac_remedy(&object.namespace))
                }
                Err(WriteError::Other(error)) if is_denial(error) => (FORBIDDEN, error.clone()),
                _ => continue,
            };
            self.0.insert(object.clone(), warning);
        }
    }

    /// Adds a warning for each such object that still needs a write, and forgets the others. It goes to the write's owner.
    pub(crate) fn with_warnings(&mut self, mut writes: Vec<Write>) -> Vec<Write> {
        let changes = writes.iter().filter(|it| !matches!(it.op, Op::Warn(..)));
        let pending = BTreeMap::from_iter(changes.map(|it| (&it.object, it.owner.as_ref())));
        self.0.retain(|it, _| pending.contains_key(it));
        let warnings = Vec::from_iter(self.0.iter().filter_map(|(object, (reason, why))| {
            let owner = pending[object];
            let note = match (*reason, owner) {
                (FOREIGN_NAME, _) => why.clone(),
                (_, Some(_)) => format!(
                    "Weft may not write its {:?} {}: {why}",
                    object.kind, object.name
                ),
                // For an import, the agent writes no existing object.
                _ if object.uid.is_empty() && object.kind != Kind::ServiceImport => return None,
                _ => format!("Weft may not write it: {why}"),
            };
            Some(
                owner
                    .unwrap_or(object)
                    .write(Op::Warn(reason, note))
                    .after(GRACE),
            )
        }));
        writes.extend(warnings);
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(message: &str) -> Result<(), WriteError> {
        Err(WriteError::Other(message.to_owned()))
    }

    #[test]
    fn an_import_that_cannot_be_made_has_a_warning() {
        let import = Object {
            kind: Kind::ServiceImport,
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            uid: String::new(),
        };
        let wanted = vec![import.write(Op::Apply(serde_json::Value::Null))];
        let denied = r#"User "a" cannot patch resource "serviceimports" in API group "x""#;
        let mut denials = Denials::default();
        denials.note(&[(import, failed(denied))]);
        let writes = denials.with_warnings(wanted);
        assert!(matches!(writes[1].op, Op::Warn("Forbidden", _)));
    }

    #[test]
    fn an_object_has_a_warning_for_as_long_as_its_denied_write_is_wanted() {
        let service = Object {
            kind: Kind::Service,
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            uid: "1".to_owned(),
        };
        let (wanted, mut denials) = (vec![service.write(Op::Delete)], Denials::default());
        denials.note(&[(service.clone(), failed("connection reset"))]);
        assert_eq!(denials.with_warnings(wanted.clone()), wanted);

        denials.note(&[(service.clone(), failed("denied request: no label"))]);
        let writes = denials.with_warnings(wanted.clone());
        assert!(matches!(&writes[1].op, Op::Warn(_, note) if note.ends_with("no label")));

        let denied = r#"User "a" cannot delete resource "services" in API group """#;
        denials.note(&[(service, failed(denied))]);
        let writes = denials.with_warnings(wanted.clone());
        assert!(matches!(&writes[1].op, Op::Warn(_, note) if note.contains("helm upgrade")));

        assert_eq!(denials.with_warnings(Vec::new()), []);
        assert_eq!(denials.with_warnings(wanted.clone()), wanted);
    }
}
