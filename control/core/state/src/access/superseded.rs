//! Keeps a superseded certificate, such as one on a discarded disk, from renewing after its expiry.
//!
//! The leads record the expiry of the certificate that each holder last renewed with. That one and those issued for it
//! are the holder's last two, however many answers were lost. A holder without a record may renew with any certificate.

use std::sync::Arc;

use control_model::feature::Feature;

use super::Access;
use crate::{
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
};

impl Access {
    /// Records that `holder` renews with a certificate that ends at `shown_ends_ms`, unless that is superseded and has
    /// expired. 0 stands for an unknown expiry.
    pub(crate) fn note_renewal(
        &mut self,
        meta: &Meta,
        holder: String,
        shown_ends_ms: u64,
    ) -> Outcome {
        let last_ms = self.security.renewals.get(&holder).copied();
        if !meta.supports(Feature::StolenHosts)
            || shown_ends_ms == 0
            || last_ms == Some(shown_ends_ms)
        {
            return Ok(Applied::Unchanged);
        }
        if shown_ends_ms <= meta.log_time_ms() && last_ms.is_some_and(|it| shown_ends_ms < it) {
            return Err(Refusal::Invalid {
                path: format!("certificate for {holder}"),
                problem: "it has expired, and a later one has been renewed since: join this host again with a new join string"
                    .to_owned(),
            });
        }
        Arc::make_mut(&mut self.security.renewals).insert(holder, shown_ends_ms);
        Ok(Applied::Changed)
    }

    /// Drops the record of a holder whose earlier certificates are all revoked.
    pub(crate) fn forget_renewals(&mut self, holder: &str) {
        if self.security.renewals.contains_key(holder) {
            Arc::make_mut(&mut self.security.renewals).remove(holder);
        }
    }

    /// Begins the record of a host that has joined by a string of its own.
    pub(crate) fn begin_renewals(&mut self, meta: &Meta, holder: String) {
        if meta.supports(Feature::StolenHosts) {
            Arc::make_mut(&mut self.security.renewals).insert(holder, 0);
        }
    }
}
