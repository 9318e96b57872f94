//! A node's certificate, renewed at the leads with the current one.
//!
//! The NetManager shares the files and cannot write them, so the worker or the agent on its host renews them. The
//! NetManager reads them anew for each connection.

use std::{path::Path, sync::Arc};

use netmanager_api::{beat, dial::AddressBook};
use weft_identity::{Credentials, IdentityError, Role};

use crate::certificates::renewal::Renewal;

/// Replaces the files of `credentials` whenever renewal is due; [`Credentials::follow`] loads them. Runs until it is
/// dropped.
pub async fn run(credentials: Arc<Credentials>, leads: AddressBook) {
    let renewal = Renewal {
        credentials,
        leads,
        #[cfg(feature = "kubernetes")]
        secret: None,
    };
    renewal.run().await;
}

/// Loads a node's credentials, and returns them with the task that keeps them current.
pub(crate) fn for_directory(
    dir: &Path,
    leads: AddressBook,
) -> Result<(Arc<Credentials>, impl Future<Output = ()> + use<>), IdentityError> {
    let credentials = Arc::new(Credentials::load(dir)?);
    if !matches!(credentials.identity.role, Role::Node { .. }) {
        let found = &credentials.identity;
        return Err(IdentityError::Certificate(format!(
            "{found} is not a node identity"
        )));
    }
    Ok((credentials.clone(), async move {
        tokio::join!(
            credentials.follow(beat::sleep),
            run(credentials.clone(), leads)
        );
    }))
}
