//! Limits the objects that a cluster declares to the leads, by namespace, number and size.

use control_api::{declared::MAX_OBJECTS, stream::MESSAGE_LIMIT};
use serde::Serialize;

use crate::cluster::namespaces::OpenNamespaces;

/// The most bytes of all exports, and of all goals: a message beyond the stream's limit would end the cluster's lease.
const BUDGET: usize = MESSAGE_LIMIT / 2;

/// Admits objects of one kind for the leads. Callers offer previously admitted objects first, so that a new one
/// displaces none.
pub(crate) struct Admission<'a> {
    open: &'a OpenNamespaces,
    objects: usize,
    bytes: usize,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(open: &'a OpenNamespaces) -> Self {
        Self {
            open,
            objects: 0,
            bytes: 0,
        }
    }

    pub(crate) fn admit(&mut self, namespace: &str, object: &impl Serialize) -> Result<(), String> {
        self.open.check(namespace)?;
        let bytes = self.bytes
            + serde_json::to_vec(object)
                .expect("wire types are JSON")
                .len();
        if self.objects >= MAX_OBJECTS || bytes > BUDGET {
            return Err(format!(
                "a cluster declares at most {MAX_OBJECTS} objects of this kind, of {} MiB together: remove some",
                BUDGET >> 20
            ));
        }
        (self.objects, self.bytes) = (self.objects + 1, bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_that_would_break_the_stream_is_refused_and_the_next_one_passes() {
        let open = ["shop".to_owned()].into();
        let mut admission = Admission::new(&open);
        assert!(admission.admit("shop", &"x".repeat(BUDGET)).is_err());
        assert!(admission.admit("bank", &"x").is_err());
        let passed = (0..=MAX_OBJECTS).filter(|it| admission.admit("shop", it).is_ok());
        assert_eq!(passed.count(), MAX_OBJECTS);
    }
}
