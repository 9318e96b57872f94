//! Takes the values of secrets out of orders that will start nothing, so that they leave the state files.

use std::mem::take;

use control_model::{assignment::Run, secret::Value};

/// Returns `true` if the order had a value: of a secret, a registry's login, a backup's keys or a mover's.
pub(crate) fn strip(run: &mut Run) -> bool {
    let backup = run.backup.as_mut().and_then(|it| it.secret.take());
    let mover = run.mover.as_mut().map(|it| take(&mut it.secret));
    !take(&mut run.secrets).is_empty()
        || backup.is_some()
        || mover.is_some_and(|it| it != Value::default())
}
