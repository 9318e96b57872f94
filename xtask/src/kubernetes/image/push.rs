//! Pushes an OCI archive with skopeo and the user's Podman or Docker login.
//!
//! skopeo reads Docker's `auths` and `credHelpers`, but not `credsStore`, which Docker Desktop sets. For a login in
//! that store it gets a temporary auth file, which names the store as the registry's helper and holds no secret.

use std::{
    env,
    ffi::OsString,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{self, Path, PathBuf},
    process::{self, Command},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_rig::command::{filter, stdout_of};

use crate::{build, host};

const DOCKER_HUB: &str = "docker.io";
/// Docker stores its login to Docker Hub under this name, but skopeo asks a helper for [`DOCKER_HUB`].
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The name and script of a helper that asks the store for the right name.
const ADAPTER: (&str, &str) = (
    "weft-docker-hub",
    "#!/bin/sh\nprintf %s \"$WEFT_STORE_KEY\" | \"docker-credential-$WEFT_STORE\" \"$1\"\n",
);
const AUTH_FILE: &str = "auth.json";
/// skopeo's words for a registry that is unreachable or refuses the caller. Its exit code is the same for a repository
/// that does not exist yet.
const REFUSALS: [&str; 5] = [
    "pinging container registry",
    "invalid username/password",
    "unauthorized",
    "denied",
    "forbidden",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tls {
    Verified,
    /// Plain HTTP and unknown certificates are allowed.
    Optional,
}

/// An image's name in a registry, and the login for it. Its temporary files are removed on drop.
#[derive(Debug)]
pub(super) struct Destination {
    name: String,
    tls: Tls,
    folder: PathBuf,
    /// Docker's credential store, if the login is there.
    store: Option<Store>,
}

#[derive(Debug)]
struct Store {
    name: String,
    /// The `PATH` that has [`ADAPTER`].
    path: OsString,
}

impl Destination {
    /// Finds the login for `REGISTRY/REPOSITORY:TAG`, and fails if the registry refuses it. The right to write shows
    /// only in the push.
    pub(super) fn open(name: &str, tls: Tls) -> Result<Self> {
        host::provide(host::Needs::PUSH)?;
        let folder = path::absolute(build::target().join(format!("push-{}", process::id())))?;
        fs::create_dir_all(&folder)
            .with_context(|| format!("failed to make {}", folder.display()))?;
        let mut destination = Self {
            name: name.to_owned(),
            tls,
            folder,
            store: None,
        };
        let (registry, repository) = parts(name);
        let own_login = stdout_of(
            destination
                .skopeo("login")
                .args(["--get-login", repository]),
        );
        if own_login.is_err()
            && let Some(store) = store_of(&docker_config(), registry)
            && has_login(&store, registry)
        {
            destination.store = Some(destination.write_auth_file(store)?);
        }
        destination.check()?;
        Ok(destination)
    }

    /// Returns the image's digest.
    pub(super) fn push(&self, archive: &Path) -> Result<String> {
        let digest = self.folder.join("digest");
        let pushed = self
            .skopeo("copy")
            .args(["--all", "--digestfile"])
            .arg(&digest)
            .arg(format!("oci-archive:{}", archive.display()))
            .arg(format!("docker://{}", self.name))
            .stdout(io::stderr())
            .status();
        ensure!(
            pushed.context("failed to start skopeo")?.success(),
            "failed to push {}: log in as a user who may write there, with docker login or skopeo login; the image is in {}",
            self.name,
            archive.display()
        );
        Ok(fs::read_to_string(digest)?.trim().to_owned())
    }

    fn write_auth_file(&self, store: String) -> Result<Store> {
        let adapter = self.folder.join(format!("docker-credential-{}", ADAPTER.0));
        let auth = auth_file(parts(&self.name).0, &store);
        fs::write(self.folder.join(AUTH_FILE), auth.to_string())
            .and_then(|()| fs::write(&adapter, ADAPTER.1))
            .and_then(|()| fs::set_permissions(&adapter, fs::Permissions::from_mode(0o700)))
            .with_context(|| format!("failed to write to {}", self.folder.display()))?;
        let others = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths(env::split_paths(&others).chain([self.folder.clone()]))?;
        Ok(Store { name: store, path })
    }

    fn check(&self) -> Result<()> {
        let (registry, repository) = parts(&self.name);
        // Without input, this succeeds only with a stored password that the registry accepts.
        if stdout_of(self.skopeo("login").arg(repository)).is_ok() {
            return Ok(());
        }
        // The registry may be open, or the login an identity token.
        let location = format!("docker://{repository}");
        if let Err(error) = stdout_of(self.skopeo("list-tags").arg(location))
            && is_refusal(&error.to_string())
        {
            bail!(
                "cannot push to {repository}, so nothing was built: run docker login {registry} or skopeo login {registry}, or add --insecure for a registry without TLS\n{error}"
            );
        }
        Ok(())
    }

    fn skopeo(&self, subcommand: &str) -> Command {
        let mut command = Command::new("skopeo");
        command.arg(subcommand);
        if self.tls == Tls::Optional {
            command.arg(match subcommand {
                "copy" => "--dest-tls-verify=false",
                _ => "--tls-verify=false",
            });
        }
        if let Some(store) = &self.store {
            command
                .arg("--authfile")
                .arg(self.folder.join(AUTH_FILE))
                .env("PATH", &store.path)
                .env("WEFT_STORE", &store.name)
                .env("WEFT_STORE_KEY", DOCKER_HUB_KEY);
        }
        command
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// The registry of `REGISTRY/REPOSITORY:TAG`, and that name without its tag.
fn parts(name: &str) -> (&str, &str) {
    let registry = name.split_once('/').map_or(name, |it| it.0);
    (registry, name.rsplit_once(':').map_or(name, |it| it.0))
}

/// Null if there is no valid configuration.
fn docker_config() -> Value {
    let given = env::var_os("DOCKER_CONFIG").filter(|it| !it.is_empty());
    let folder = given
        .map(PathBuf::from)
        .or_else(|| Some(env::home_dir()?.join(".docker")));
    let text = folder.and_then(|it| fs::read(it.join("config.json")).ok());
    text.and_then(|it| serde_json::from_slice(&it).ok())
        .unwrap_or_default()
}

/// The `credsStore` of Docker's configuration, unless the registry has a helper of its own, which skopeo finds.
fn store_of(config: &Value, registry: &str) -> Option<String> {
    let store = config["credsStore"].as_str()?;
    (!store.is_empty() && config["credHelpers"][registry].is_null()).then(|| store.to_owned())
}

/// False also for a store that does not run, which must not stop a push to an open registry.
fn has_login(store: &str, registry: &str) -> bool {
    let key = match registry {
        DOCKER_HUB => DOCKER_HUB_KEY,
        other => other,
    };
    let mut helper = Command::new(format!("docker-credential-{store}"));
    filter(helper.arg("get"), key.as_bytes()).is_ok()
}

/// In the format of containers-auth.json(5).
fn auth_file(registry: &str, store: &str) -> Value {
    let helper = match registry {
        DOCKER_HUB => ADAPTER.0,
        _ => store,
    };
    json!({ "credHelpers": { registry: helper } })
}

fn is_refusal(message: &str) -> bool {
    let message = message.to_lowercase();
    REFUSALS.iter().any(|words| message.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registrys_port_is_not_a_tag() {
        assert_eq!(parts("r:5000/a/weft:1"), ("r:5000", "r:5000/a/weft"));
    }

    #[test]
    fn the_store_serves_each_registry_that_has_no_helper_of_its_own() {
        let config = json!({ "credsStore": "desktop", "credHelpers": { "own.example": "pass" } });
        assert_eq!(store_of(&config, "r.example").as_deref(), Some("desktop"));
        assert_eq!(store_of(&config, "own.example"), None);
        for config in [Value::Null, json!({ "credsStore": "" }), json!([])] {
            assert_eq!(store_of(&config, "r.example"), None, "{config}");
        }
    }

    #[test]
    fn the_auth_file_names_only_a_helper_and_for_docker_hub_the_adapter() {
        assert_eq!(
            auth_file("r:5000", "desktop").to_string(),
            r#"{"credHelpers":{"r:5000":"desktop"}}"#
        );
        let auth = auth_file(DOCKER_HUB, "desktop");
        assert_eq!(auth["credHelpers"][DOCKER_HUB], ADAPTER.0);
    }

    #[test]
    fn a_repository_that_does_not_exist_yet_is_no_refusal() {
        for message in [
            "unable to retrieve auth token: invalid username/password: unauthorized: authentication required",
            "pinging container registry r:5000: http: server gave HTTP response to HTTPS client",
            "fetching tags list: requested access to the resource is denied",
            "invalid status code from registry 403 (Forbidden)",
        ] {
            assert!(is_refusal(message), "{message}");
        }
        for message in [
            "fetching tags list: invalid status code from registry 404 (Not Found)",
            "fetching tags list: name unknown: repository name not known to registry",
        ] {
            assert!(!is_refusal(message), "{message}");
        }
    }
}
