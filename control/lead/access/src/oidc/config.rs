//! The configuration file of `weft lead --oidc`.
//!
//! ```yaml
//!  issuer: https://login.example.com/realms/staff
//!  audience: weft
//!  ca: /etc/weft/login-ca.crt             # the machine's own authorities when it is left out
//!  username_claim: email                  # sub
//!  groups_claim: roles                    # groups
//!  required_claims: { hd: example.com }   # none
//!  client_secret_file: /etc/weft/secret   # none: the console is a public client
//!  scopes: [email, groups]                # profile, email
//!  access:
//!    - { group: platform, access: admin }
//!    - { group: shop-developers, access: deployer/shop/bank }
//!    - { user: ann@example.com, access: viewer }
//! ```

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Deserializer, de};
use weft_identity::Access;

use super::fetch::HttpsUrl;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The issuer's address, exactly as it stands in its tokens.
    pub(crate) issuer: String,
    /// Weft's client id at the issuer.
    pub(crate) audience: String,
    /// The authorities that the issuer's certificate is checked against; the machine's own without it.
    #[serde(default)]
    pub(crate) ca: Option<PathBuf>,
    /// The claim that names the user.
    #[serde(default = "subject")]
    pub(crate) username_claim: String,
    /// The claim with the user's groups.
    #[serde(default = "groups")]
    pub(crate) groups_claim: String,
    /// Claims that a token must have, with these texts.
    #[serde(default)]
    pub(crate) required_claims: BTreeMap<String, String>,
    /// The console's client secret, read for each login.
    #[serde(default)]
    pub(crate) client_secret_file: Option<PathBuf>,
    /// The scopes that the console requests besides `openid`.
    #[serde(default = "scopes")]
    pub(crate) scopes: Vec<String>,
    /// Users without a matching rule have no access.
    pub(crate) access: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RuleText")]
pub(crate) struct Rule {
    pub(crate) holder: Holder,
    pub(crate) access: Access,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    User(String),
    Group(String),
}

/// A rule as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleText {
    #[serde(default)]
    user: Option<String>,
    #[serde(default)]
    group: Option<String>,
    #[serde(deserialize_with = "access")]
    access: Access,
}

impl TryFrom<RuleText> for Rule {
    type Error = &'static str;

    fn try_from(text: RuleText) -> Result<Self, Self::Error> {
        let holder = match (text.user, text.group) {
            (Some(user), None) => Holder::User(user),
            (None, Some(group)) => Holder::Group(group),
            (Some(_), Some(_)) => {
                return Err("a rule has both a user and a group: write one rule for each");
            }
            (None, None) => return Err("a rule has no subject: name a user or a group"),
        };
        let access = text.access;
        Ok(Self { holder, access })
    }
}

fn access<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Access, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(de::Error::custom)
}

fn subject() -> String {
    "sub".to_owned()
}

fn scopes() -> Vec<String> {
    vec!["profile".to_owned(), "email".to_owned()]
}

fn groups() -> String {
    "groups".to_owned()
}

#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    #[error("failed to read {} for the OIDC configuration", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{}: {message}", path.display())]
    Parse { path: PathBuf, message: String },
    #[error("{}: {field}: {problem}", path.display())]
    Field {
        path: PathBuf,
        field: &'static str,
        problem: String,
    },
}

impl Config {
    /// Reads and checks the file at `path`.
    pub(crate) fn load(path: &Path) -> Result<Self, OidcError> {
        let text = std::fs::read(path).and_then(|bytes| Ok(control_model::goal::decode(&bytes)?));
        let text = text.map_err(|source| OidcError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text, path)
    }

    /// Checks `text`, as read from `path`.
    fn parse(text: &str, path: &Path) -> Result<Self, OidcError> {
        let config: Self = serde_saphyr::from_str(text).map_err(|error| OidcError::Parse {
            path: path.to_owned(),
            message: error.to_string(),
        })?;
        let checked = config.check();
        checked.map_err(|(field, problem)| OidcError::Field {
            path: path.to_owned(),
            field,
            problem,
        })?;
        Ok(config)
    }

    fn check(&self) -> Result<(), (&'static str, String)> {
        // OpenID Connect Core 2, `iss`: no query and no fragment.
        let is_issuer =
            self.issuer.parse::<HttpsUrl>().is_ok() && !self.issuer.contains(['?', '#']);
        if !is_issuer {
            let problem = format!(
                "{:?} is not a valid issuer URL: write https://HOST[:PORT][/PATH] as in the claim iss of its tokens",
                self.issuer
            );
            return Err(("issuer", problem));
        }
        for (field, value, way_out) in [
            (
                "audience",
                &self.audience,
                "give the client ID that Weft has at the OIDC issuer",
            ),
            (
                "username_claim",
                &self.username_claim,
                "leave it out to use the claim sub",
            ),
            (
                "groups_claim",
                &self.groups_claim,
                "leave it out to use the claim groups",
            ),
        ] {
            if value.is_empty() {
                return Err((field, format!("{value:?} is not a valid name: {way_out}")));
            }
        }
        if self.access.is_empty() {
            let problem = "there are no rules, so nobody has access: write one as in { group: platform, access: admin }";
            return Err(("access", problem.to_owned()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "
issuer: https://login.example.com/realms/staff
audience: weft
access:
  - { group: platform, access: admin }
  - { user: ann, access: deployer/shop/bank }
";

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(text, Path::new("oidc.yaml")).map_err(|error| error.to_string())
    }

    #[test]
    fn omitted_settings_are_as_most_issuers_have_them() {
        let config = parse(GOOD).unwrap();
        assert_eq!(
            (&*config.username_claim, &*config.groups_claim),
            ("sub", "groups")
        );
        assert_eq!((config.ca, config.required_claims.len()), (None, 0));
        let holders: Vec<_> = config.access.into_iter().map(|rule| rule.holder).collect();
        let want = [
            Holder::Group("platform".to_owned()),
            Holder::User("ann".to_owned()),
        ];
        assert_eq!(holders, want);
    }

    #[test]
    fn an_error_names_the_file_the_field_and_the_value() {
        for (right, wrong, needles) in [
            ("https:", "http:", ["issuer", "\"http://login"]),
            ("/staff", "/staff?x=1", ["issuer", "?x=1"]),
            ("audience: weft", "audience: ''", ["audience", "client"]),
            ("audience:", "client:", ["client", "audience"]),
            ("access: admin", "access: king", ["king", "viewer"]),
            (
                "group: platform,",
                "group: platform, user: ann,",
                ["line 5", "one rule for each"],
            ),
            ("user: ann,", "", ["line 6", "name a user or a group"]),
        ] {
            let error = parse(&GOOD.replace(right, wrong)).unwrap_err();
            assert!(error.starts_with("oidc.yaml: "), "{error}");
            for needle in needles {
                assert!(error.contains(needle), "{needle:?} is not in: {error}");
            }
        }
        let (head, _) = GOOD.split_once("access:").unwrap();
        let error = parse(&format!("{head}access: []")).unwrap_err();
        assert!(error.contains("access: there are no rules"), "{error}");
    }
}
