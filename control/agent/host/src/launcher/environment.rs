//! The environment variables of an instance and of the commands that run inside it.

use std::{collections::BTreeMap, path::Path};

use weft_image::Config;

use crate::{
    container::IDENTITY_DIR,
    instance::pod::{PodRecord, host_name, identity},
    oci::DEFAULT_PATH,
    storage::{account::Account, secrets},
};

/// The variable that holds the path of the identity file.
pub(crate) const IDENTITY_FILE: &str = "WEFT_IDENTITY_FILE";

/// The environment of a host program. The agent's PATH and the user's variables are its defaults.
pub(crate) fn environment(pods: &Path, record: &PodRecord) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    env.extend(std::env::var("PATH").map(|path| ("PATH".to_owned(), path)));
    // An unknown user was refused earlier.
    let account = record.run.runtime.user.as_deref().map(Account::find);
    env.extend(account.iter().flatten().flat_map(|it| it.env().clone()));
    with_own_variables(env, pods, record)
}

/// The environment of a container. The image's variables are its defaults; it has none of the agent's.
pub(crate) fn container_environment(
    record: &PodRecord,
    image: &Config,
    account: &Account,
) -> BTreeMap<String, String> {
    let mut env = account.env().clone();
    env.insert("PATH".to_owned(), DEFAULT_PATH.to_owned());
    env.insert("HOSTNAME".to_owned(), host_name(record));
    let options = record.run.runtime.options();
    env.extend(options.tty.then(|| ("TERM".to_owned(), "xterm".to_owned())));
    let of_image = image.env.iter().filter_map(|it| it.split_once('='));
    let of_image =
        of_image.filter(|(name, _)| !name.is_empty() && !options.unset_env.contains(*name));
    env.extend(of_image.map(|(name, value)| (name.to_owned(), value.to_owned())));
    with_own_variables(env, Path::new(IDENTITY_DIR), record)
}

/// Adds the instance's variables and secrets, its node and its identity file.
fn with_own_variables(
    mut env: BTreeMap<String, String>,
    identity_dir: &Path,
    record: &PodRecord,
) -> BTreeMap<String, String> {
    env.extend(record.run.env.clone());
    // An instance with a missing secret is not started.
    env.extend(secret_variables(record).unwrap_or_default());
    env.insert("WEFT_NODE".to_owned(), record.node.clone());
    let identity = identity(identity_dir).to_string_lossy().into_owned();
    env.insert(IDENTITY_FILE.to_owned(), identity);
    env
}

/// Its secrets, as variables.
pub(crate) fn secret_variables(record: &PodRecord) -> Result<BTreeMap<String, String>, String> {
    let namespace = record.id.service.split('/').next().unwrap_or_default();
    secrets::variables(namespace, &record.run)
}
