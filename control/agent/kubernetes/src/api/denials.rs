//! Turns writes that the API server denies, or that meet a user's object, into events.
//!
//! A listed namespace that is deleted and made again lacks the agent's RoleBinding.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    ownership::{FOREIGN_NAME, is_conflict},
    request::{is_rbac_denial, rbac_remedy},
    writes::{Kind, Object, Op, Write},
};

/// Helm may start the agent before it has made all RoleBindings.
const GRACE: Duration = Duration::from_secs(5);

/// The warning for each object that the agent may not write.
#[derive(Debug, Default)]
pub(crate) struct Denials(BTreeMap<Object, Op>);

impl Denials {
    pub(crate) fn note(&mut self, outcomes: &[(Object, Result<(), String>)]) {
        for (object, outcome) in outcomes {
            let Err(error) = outcome else { continue };
            // For an import, the agent writes no existing object.
            let takes_event = !object.uid.is_empty() || object.kind == Kind::ServiceImport;
            if is_conflict(error) {
                self.0
                    .insert(object.clone(), Op::Warn(FOREIGN_NAME, error.clone()));
            } else if takes_event && is_rbac_denial(error) {
                let note = format!("Weft may not write it: {}", rbac_remedy(&object.namespace));
                self.0.insert(object.clone(), Op::Warn("Forbidden", note));
            } else if takes_event
                && ["denied", "forbidden", "webhook"]
                    .iter()
                    .any(|it| error.contains(it))
            {
                let note = format!("Weft may not write it: {error}");
                self.0.insert(object.clone(), Op::Warn("Forbidden", note));
            }
        }
    }

    /// Adds a warning for each such object that still needs a write, and forgets the others.
    pub(crate) fn with_warnings(&mut self, mut writes: Vec<Write>) -> Vec<Write> {
        let changes = writes.iter().filter(|it| !matches!(it.op, Op::Warn(..)));
        let pending: BTreeSet<_> = changes.map(|it| &it.object).collect();
        self.0.retain(|it, _| pending.contains(it));
        for (object, warning) in &self.0 {
            writes.push(object.write(warning.clone()).after(GRACE));
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        denials.note(&[(import, Err(denied.to_owned()))]);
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
        denials.note(&[(service.clone(), Err("connection reset".to_owned()))]);
        assert_eq!(denials.with_warnings(wanted.clone()), wanted);

        denials.note(&[(service.clone(), Err("denied request: no label".to_owned()))]);
        let writes = denials.with_warnings(wanted.clone());
        assert!(matches!(&writes[1].op, Op::Warn(_, note) if note.ends_with("no label")));

        let denied = r#"User "a" cannot delete resource "services" in API group """#;
        denials.note(&[(service, Err(denied.to_owned()))]);
        let writes = denials.with_warnings(wanted.clone());
        assert!(matches!(&writes[1].op, Op::Warn(_, note) if note.contains("helm upgrade")));

        assert_eq!(denials.with_warnings(Vec::new()), []);
        assert_eq!(denials.with_warnings(wanted.clone()), wanted);
    }
}
