//! The image that an instance asks for, and its logins.
//!
//! A pull secret is Docker's `config.json`, or `USER:PASSWORD` for the image's own registry. No error quotes a secret.

use std::cmp::Reverse;

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD},
};
use control_model::{assignment::Run, goal::decode, image::ResolvedImage};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    digest::Digest,
    error::{Error, ErrorKind},
    reference::{DOCKER_HUB, Reference, UPLOAD_REGISTRY, canonical_registry, is_registry},
};

/// The key under which `docker login` stores Docker Hub's login.
pub(crate) const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// Docker's user name for a login whose password is an identity token.
const TOKEN_USER: &str = "<token>";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub image: String,
    pub pinned: Option<ResolvedImage>,
    pub secrets: Vec<PullSecret>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullSecret {
    pub name: String,
    pub value: control_model::secret::Value,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) secret_name: String,
    pub(crate) user: String,
    pub(crate) password: String,
    /// True if a credential helper gave it, so that it is every namespace's.
    pub(crate) is_of_host: bool,
}

impl Login {
    pub(crate) fn identity_token(&self) -> Option<&str> {
        (self.user == TOKEN_USER).then_some(&self.password)
    }

    /// The store's token for this login, salted with the repository.
    pub(crate) fn fingerprint(&self, repository: &str) -> Digest {
        Digest::of(json!([repository, self.user, self.password]).to_string())
    }
}

impl Request {
    /// `None` if the instance has no image.
    #[must_use]
    pub fn of(run: &Run) -> Option<Self> {
        let secrets = run.runtime.image_pull_secrets.iter().filter_map(|name| {
            Some(PullSecret {
                name: name.to_string(),
                value: run.secrets.get(name)?.clone(),
            })
        });
        Some(Self {
            image: run.image.clone()?,
            pinned: run.pinned_image.clone(),
            secrets: secrets.collect(),
        })
    }

    /// All pull secrets as one `config.json`. The first login for a registry wins.
    pub fn docker_config(&self) -> Result<String, Error> {
        let registry = Reference::parse(&self.image)?.registry;
        let mut merged = Map::new();
        for secret in &self.secrets {
            for (key, entry) in secret.auths(&registry)? {
                merged.entry(key).or_insert(entry);
            }
        }
        Ok(json!({ "auths": merged }).to_string())
    }

    /// The reference, with the pinned digest if there is one.
    pub(crate) fn reference(&self) -> Result<Reference, Error> {
        let mut reference = Reference::parse(&self.image)?;
        if reference.registry == UPLOAD_REGISTRY {
            return Err(Error::invalid(format_args!(
                "{} is no registry: name a pushed image as it was pushed",
                reference.registry
            )));
        }
        if let Some(pinned) = &self.pinned {
            reference.digest = Some(Digest::parse(&pinned.digest)?);
        }
        Ok(reference)
    }

    /// The logins for this repository: in the order of the secrets, and within one the most specific first.
    pub(crate) fn logins(&self, reference: &Reference) -> Result<Vec<Login>, Error> {
        let mut logins = Vec::new();
        for secret in &self.secrets {
            let mut entries: Vec<_> = secret.auths(&reference.registry)?.into_iter().collect();
            entries.retain(|(key, _)| covers(key, reference));
            entries.sort_by_key(|(key, _)| Reverse(scope(key).1.len()));
            for (key, entry) in entries {
                let (user, password) = login_of(&entry).ok_or_else(|| {
                    secret.error(format_args!(
                        "its entry for {key} has no user and password, as when Docker keeps them in a credential \
                         store: use weft secret set --docker-server"
                    ))
                })?;
                logins.push(Login {
                    secret_name: secret.name.clone(),
                    user,
                    password,
                    is_of_host: false,
                });
            }
        }
        Ok(logins)
    }
}

impl PullSecret {
    fn auths(&self, registry: &str) -> Result<Map<String, Value>, Error> {
        auths(self.value.reveal(), registry).map_err(|error| self.error(error))
    }

    fn error(&self, problem: impl std::fmt::Display) -> Error {
        let message = format_args!("pull secret {}: {problem}", self.name);
        Error::new(ErrorKind::Denied, message)
    }
}

/// A pull secret's value as Docker's `config.json`.
pub fn docker_config(secret: &[u8], image: &str) -> Result<String, Error> {
    let auths = auths(secret, &Reference::parse(image)?.registry)?;
    Ok(json!({ "auths": auths }).to_string())
}

/// The entries of a pull secret that apply to an image; none if either is malformed.
#[must_use]
pub fn logins_for(secret: &[u8], image: &str) -> Map<String, Value> {
    let Ok(reference) = Reference::parse(image) else {
        return Map::new();
    };
    let mut all = auths(secret, &reference.registry).unwrap_or_default();
    all.retain(|key, _| covers(key, &reference));
    all
}

/// Docker's `config.json` with one login. `server` is `HOST[:PORT][/PATH]` or a URL.
pub fn login_config(server: &str, user: &str, password: &str) -> Result<String, Error> {
    let (registry, path) = scope(server);
    if !is_registry(&registry.replace('*', "x")) {
        return Err(Error::invalid(format_args!(
            "`{server}` is not a registry: write HOST or HOST:PORT, such as ghcr.io"
        )));
    }
    if user.is_empty() || user.contains(':') {
        let message = format_args!("user `{user}` is empty or has a colon");
        return Err(Error::invalid(message));
    }
    let key = match path {
        "" => registry,
        path => format!("{registry}/{path}"),
    };
    Ok(json!({ "auths": one_login(&key, user, password) }).to_string())
}

fn one_login(key: &str, user: &str, password: &str) -> Map<String, Value> {
    let key = match key {
        DOCKER_HUB => DOCKER_HUB_KEY,
        key => key,
    };
    let auth = BASE64_STANDARD.encode(format!("{user}:{password}"));
    Map::from_iter([(key.to_owned(), json!({ "auth": auth }))])
}

fn auths(secret: &[u8], registry: &str) -> Result<Map<String, Value>, Error> {
    let text = decode(secret).map_err(|error| Error::new(ErrorKind::Denied, error))?;
    let text = text.trim_start();
    let auths = if text.starts_with('{') {
        let file = serde_json::from_str::<Value>(text).ok();
        file.and_then(|file| file.get("auths")?.as_object().cloned())
    } else {
        let login = text.trim_end_matches(['\r', '\n']).split_once(':');
        login.map(|(user, password)| one_login(registry, user, password))
    };
    auths.ok_or_else(|| {
        let message = "the value is neither USER:PASSWORD nor Docker's config.json with `auths`";
        Error::new(ErrorKind::Denied, message)
    })
}

/// Beside an identity token, Docker stores a user without a password.
fn login_of(entry: &Value) -> Option<(String, String)> {
    let login = credentials(entry);
    match entry["identitytoken"].as_str().filter(|it| !it.is_empty()) {
        Some(token) if login.as_ref().is_none_or(|it| it.1.is_empty()) => {
            Some((TOKEN_USER.to_owned(), token.to_owned()))
        }
        _ => login,
    }
}

fn credentials(entry: &Value) -> Option<(String, String)> {
    let field = |name| entry.get(name)?.as_str().filter(|text| !text.is_empty());
    let Some(auth) = field("auth") else {
        return Some((field("username")?.into(), field("password")?.into()));
    };
    let login = BASE64_STANDARD_NO_PAD.decode(auth.trim().trim_end_matches('='));
    let login = String::from_utf8(login.ok()?).ok()?;
    let (user, password) = login.trim_end_matches(['\r', '\n']).split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

/// The registry and the path prefix of a key of `auths`.
fn scope(key: &str) -> (String, &str) {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest);
    let (registry, path) = key.split_once('/').unwrap_or((key, ""));
    let path = match path.trim_end_matches('/') {
        "v1" | "v2" => "",
        path => path,
    };
    (canonical_registry(registry), path)
}

/// Matches as the kubelet does: `*` stands for one label of the host, and a path narrows the key.
fn covers(key: &str, reference: &Reference) -> bool {
    let (registry, path) = scope(key);
    let (patterns, labels) = (registry.split('.'), reference.registry.split('.'));
    let is_match = |(pattern, label): (&str, &str)| {
        pattern == label || (pattern == "*" && !label.contains(':'))
    };
    let rest = reference.path.strip_prefix(path);
    patterns.clone().count() == labels.clone().count()
        && patterns.zip(labels).all(is_match)
        && rest.is_some_and(|rest| path.is_empty() || rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(image: &str, secrets: &[&str]) -> Request {
        let secret = |value: &&str| PullSecret {
            name: "login".to_owned(),
            value: control_model::secret::Value::new(value.as_bytes()),
        };
        Request {
            image: image.to_owned(),
            pinned: None,
            secrets: secrets.iter().map(secret).collect(),
        }
    }

    fn logins(image: &str, secret: &str) -> Result<Vec<String>, Error> {
        let request = request(image, &[secret]);
        let logins = request.logins(&request.reference()?)?;
        let text = |login: &Login| format!("{}:{}", login.user, login.password);
        Ok(logins.iter().map(text).collect())
    }

    #[test]
    fn a_login_applies_to_its_registry_and_path_only() {
        for (key, image, applies) in [
            (DOCKER_HUB_KEY, "nginx", true),
            ("docker.io", "shop/web", true),
            (DOCKER_HUB_KEY, "hub.example/web", false),
            ("https://hub.example/v2/", "hub.example/web", true),
            ("hub.example", "hub.example:5000/web", false),
            ("hub.example", "hub.example.org/web", false),
            ("hub.example/shop", "hub.example/shop/web", true),
            ("hub.example/shop", "hub.example/shopping/web", false),
            ("*.hub.example", "eu.hub.example/web", true),
            ("*.hub.example", "hub.example/web", false),
        ] {
            let file = json!({"auths": {key: {"username": "u", "password": "p"}}}).to_string();
            let found = logins(image, &file).unwrap();
            assert_eq!(found == ["u:p"], applies, "{key} for {image}");
        }
    }

    #[test]
    fn every_form_of_a_secret_gives_the_same_login() {
        let made = login_config("docker.io", "u", "p:q").unwrap();
        assert!(made.contains(DOCKER_HUB_KEY), "{made}");
        assert_eq!(docker_config(b"u:p:q\n", "nginx").unwrap(), made);
        for secret in ["u:p:q", "u:p:q\n", "\u{feff}u:p:q\r\n", &made] {
            assert_eq!(logins("nginx", secret).unwrap(), ["u:p:q"]);
        }
    }

    #[test]
    fn merged_secrets_keep_the_first_login_of_each_registry() {
        let other = login_config("b.example", "b", "2").unwrap();
        let merged = request("a.example/web", &["a:1", &other, "late:3"]);
        let merged = merged.docker_config().unwrap();
        assert_eq!(logins("a.example/web", &merged).unwrap(), ["a:1"]);
        assert_eq!(logins("b.example/web", &merged).unwrap(), ["b:2"]);
    }

    #[test]
    fn a_malformed_secret_is_named_and_not_quoted() {
        for secret in [
            "hunter2",
            r#"{"auths": "hunter2"}"#,
            r#"{"auths": {"docker.io": {"auth": "hunter2"}}}"#,
            r#"{"auths": {"docker.io": {}}, "credsStore": "hunter2"}"#,
        ] {
            let error = logins("nginx", secret).unwrap_err().message;
            assert!(error.starts_with("pull secret login: "), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
