//! A service's `backup` as it is written.

use schemars::JsonSchema;
use serde::Deserialize;

use super::{Numeral, Text, Time, Whole};

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackupDoc {
    /// The time between two backups, as in `6h`.
    #[schemars(with = "Numeral")]
    pub(crate) every: Time,
    /// The number of backups that are kept; 7 when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<u32>", extend("minimum" = 1, "maximum" = 10_000))]
    pub(crate) keep: Option<Whole>,
    /// `s3:https://HOST/BUCKET`, or a directory of the host. Each slot gets a restic repository below it.
    #[schemars(with = "String")]
    pub(crate) repository: Text,
    /// The secret with the lines `RESTIC_PASSWORD=...` and, for S3, `AWS_ACCESS_KEY_ID=...` and `AWS_SECRET_ACCESS_KEY=...`.
    #[schemars(with = "String")]
    pub(crate) secret: Text,
}
