//! The environment variables of an instance and of the commands that run inside it.

use std::{collections::BTreeMap, path::Path};

use super::{
    account::Account,
    pod::{PodRecord, identity},
    secrets,
};

/// The variable that holds the path of the identity file.
pub(super) const IDENTITY_FILE: &str = "WEFT_IDENTITY_FILE";

/// The full environment: the instance's variables, its location and identity file, and as defaults the agent's PATH and
/// the user's variables.
pub(super) fn environment(pods: &Path, record: &PodRecord) -> BTreeMap<String, String> {
    let mut env = record.run.env.clone();
    // An instance with a missing secret is not started.
    env.extend(secret_variables(record).unwrap_or_default());
    env.insert("WEFT_NODE".to_owned(), record.node.clone());
    let identity = identity(pods).to_string_lossy().into_owned();
    env.insert(IDENTITY_FILE.to_owned(), identity);
    if let Ok(path) = std::env::var("PATH") {
        env.entry("PATH".to_owned()).or_insert(path);
    }
    // An unknown user was refused earlier.
    let account = record.run.runtime.user.as_deref().map(Account::find);
    for (name, value) in account.iter().flatten().flat_map(Account::env) {
        env.entry(name.clone()).or_insert_with(|| value.clone());
    }
    env
}

/// Its secrets, as variables.
pub(super) fn secret_variables(record: &PodRecord) -> Result<BTreeMap<String, String>, String> {
    let namespace = record.id.service.split('/').next().unwrap_or_default();
    secrets::variables(namespace, &record.run)
}
