//! Resolves lead addresses and credentials: flags first, then environment variables, then the current context, then
//! the only lab. An explicitly named context overrides the variables.

use std::{
    collections::BTreeSet,
    fmt, fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, anyhow, bail};
use clap::{ArgMatches, Args, Command, FromArgMatches, error::ErrorKind, parser::ValueSource};
use control_model::catalogue::MessageCode;
use http::HeaderValue;
use netmanager_api::dial::{AddressBook, HostPort};
use rustls::ClientConfig;
use weft_identity::{
    BACKDATED, CertificateInfo, Credentials, Role, check_secret_mode, client_without_certificate,
    fingerprints_of_file,
};
use weft_lab::HostAccess;

use crate::{
    client::context::{Context, Contexts, address_book},
    remedies::CodedError,
};

const TOKEN_VARIABLE: &str = "WEFT_TOKEN";
const CREDENTIALS_VARIABLE: &str = "WEFT_CREDENTIALS";

/// Lead addresses and credentials.
#[derive(Clone, Debug)]
pub(crate) struct Leads {
    pub(crate) leads: Vec<HostPort>,
    /// Set if the addresses are a context's, which follows the leads.
    pub(super) book: Option<AddressBook>,
    asker: CredentialSource,
    /// The lab that `leads` lead into. The addresses that its leads advertise mean other machines on the host.
    pub(crate) lab: Option<Box<HostAccess>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum CredentialSource {
    /// The holder of the certificate in this folder.
    Certificate(PathBuf),
    /// The holder of a token.
    Token { token: Token, ca: PathBuf },
}

#[derive(Clone, PartialEq, Eq)]
enum Token {
    /// Read for each request.
    File(PathBuf),
    /// The token itself, as CI systems put it into the environment.
    Text(String),
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.fmt(f),
            Self::Text(_) => f.write_str("(a token)"),
        }
    }
}

#[derive(Debug, Default, Args)]
struct Flags {
    /// A lead's address; several are tried in turn.
    #[arg(
        long = "lead",
        value_name = "HOST:PORT",
        env = "WEFT_LEAD",
        value_delimiter = ','
    )]
    leads: Vec<HostPort>,
    /// The folder with tls.crt, tls.key and ca.crt, role user.
    #[arg(long, value_name = "DIR", env = CREDENTIALS_VARIABLE)]
    credentials: Option<PathBuf>,
    /// A file with a token (weft token create, or an identity token) to use instead of a certificate; it is read for
    /// each request. --lead must be the leads' token address. The variable may hold the token itself.
    #[arg(long, value_name = "FILE", env = TOKEN_VARIABLE, hide_env_values = true)]
    token: Option<PathBuf>,
    /// The mesh's ca.crt, for a token.
    #[arg(long, value_name = "FILE", env = "WEFT_CA")]
    ca: Option<PathBuf>,
    /// A context of the configuration file (weft context), or lab-ID; overrides the environment variables.
    #[arg(long, value_name = "NAME", env = "WEFT_CONTEXT")]
    context: Option<String>,
}

impl Args for Leads {
    fn augment_args(command: Command) -> Command {
        Flags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args_for_update(command)
    }
}

impl FromArgMatches for Leads {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_typed = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
        let leads = Flags::from_arg_matches(matches)?.settle(is_typed, Contexts::read);
        leads.map_err(|error| {
            let text = format!("{error:#}\n");
            clap::Error::raw(ErrorKind::ValueValidation, text)
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Flags {
    /// Resolves leads and credentials. `is_typed` tells flags on the command line from those set by the environment.
    fn settle(
        self,
        is_typed: impl Fn(&str) -> bool,
        contexts: impl FnOnce() -> anyhow::Result<Contexts>,
    ) -> anyhow::Result<Leads> {
        let asks = self.token.is_some() || self.credentials.is_some();
        let mut lab = None;
        let (named, current) = match &self.context {
            Some(name) => match (contexts()?.get(name), name.strip_prefix("lab-")) {
                (Err(unknown), Some(id)) => {
                    lab = Some(HostAccess::find(Some(id))?.ok_or(unknown)?);
                    (lab.as_ref().map(context_of_lab), None)
                }
                (named, _) => (Some(named?), None),
            },
            None if self.leads.is_empty() || !asks => match contexts()?.current()? {
                None if self.leads.is_empty() && !asks => {
                    lab = HostAccess::find(None)?.inspect(|it| eprintln!("using lab {}", it.id()));
                    (None, lab.as_ref().map(context_of_lab))
                }
                current => (None, current),
            },
            None => (None, None),
        };
        let known = named.as_ref().or(current.as_ref());
        let mut book = None;
        let leads = match known {
            Some(context) if !is_typed("leads") && (named.is_some() || self.leads.is_empty()) => {
                // The leads advertise their addresses for certificates, not those for tokens.
                book = (lab.is_none() && context.token.is_none()).then(|| address_book(context));
                book.as_ref()
                    .map_or_else(|| context.leads.clone(), AddressBook::known)
            }
            _ => self.leads.clone(),
        };
        if leads.is_empty() {
            bail!(
                "no lead address given: use --lead HOST:PORT, WEFT_LEAD=HOST:PORT, or a context (weft context set); on the host of weft setup, use sudo"
            );
        }
        let asker = self.asker(is_typed, named.as_ref(), current.as_ref())?;
        Ok(Leads {
            leads,
            book,
            asker,
            lab: lab.map(Box::new),
        })
    }

    fn asker(
        &self,
        is_typed: impl Fn(&str) -> bool,
        named: Option<&Context>,
        current: Option<&Context>,
    ) -> anyhow::Result<CredentialSource> {
        let certificate = |dir: &PathBuf| Ok(CredentialSource::Certificate(dir.clone()));
        match (&self.token, &self.credentials) {
            (Some(token), _) if is_typed("token") => {
                if !token.exists() && is_token(token) {
                    bail!(
                        "--token takes the name of a file, not the token itself: other users can see command lines"
                    );
                }
                self.by_token(Token::File(token.clone()), named.or(current))
            }
            (_, Some(dir)) if is_typed("credentials") => certificate(dir),
            _ if named.is_some_and(Context::asks) => of_context(named),
            (Some(token), _) => {
                let text = token.to_string_lossy();
                let token = match !token.exists() && is_token(token) {
                    true => Token::Text(text.trim().to_owned()),
                    false => Token::File(token.clone()),
                };
                self.by_token(token, named.or(current))
                    .map_err(|error| anyhow!("{error}{}", unset_hint(TOKEN_VARIABLE)))
            }
            (None, Some(dir)) => certificate(dir),
            (None, None) => of_context(current),
        }
    }

    fn by_token(
        &self,
        token: Token,
        context: Option<&Context>,
    ) -> anyhow::Result<CredentialSource> {
        let ca = self.ca.clone();
        let ca = ca.or_else(|| context?.ca.clone());
        let ca = ca.context("a token needs the mesh's ca.crt: --ca FILE, or WEFT_CA=FILE")?;
        Ok(CredentialSource::Token { token, ca })
    }
}

/// A variable outranks the current context, and is easily forgotten.
fn unset_hint(variable: &str) -> String {
    format!("; {variable} is set, and without it the current context is used")
}

fn context_of_lab(lab: &HostAccess) -> Context {
    Context {
        leads: lab.leads.iter().map(|&it| it.into()).collect(),
        credentials: Some(lab.credentials.clone()),
        ..Context::default()
    }
}

fn of_context(context: Option<&Context>) -> anyhow::Result<CredentialSource> {
    let none = Context::default();
    match context.unwrap_or(&none) {
        Context {
            token: Some(token),
            ca: Some(ca),
            ..
        } => Ok(CredentialSource::Token {
            token: Token::File(token.clone()),
            ca: ca.clone(),
        }),
        Context {
            credentials: Some(dir),
            ..
        } => Ok(CredentialSource::Certificate(dir.clone())),
        _ => bail!(
            "no credentials given: use --credentials DIR, or --token FILE and --ca FILE, or a context (weft context set)"
        ),
    }
}

/// Whether this is a token rather than the name of a file: `name.secret`, or three parts of an identity token.
fn is_token(text: &Path) -> bool {
    let text = text.to_string_lossy();
    let secret = text.trim().rsplit('.').next().unwrap_or_default();
    text.contains('.') && !text.contains('/') && secret.len() >= 32
}

/// The loaded credentials for a request.
pub(crate) struct RequestAuth {
    pub(crate) tls: Arc<ClientConfig>,
    /// The value of the header `Authorization`.
    pub(crate) bearer: Option<HeaderValue>,
    /// The certificate's validity period, if there is one, milliseconds since the Unix epoch.
    pub(crate) lasts: Option<[u64; 2]>,
}

impl Leads {
    pub(crate) fn by_certificate(leads: Vec<HostPort>, dir: PathBuf) -> Self {
        let asker = CredentialSource::Certificate(dir);
        Self {
            leads,
            asker,
            book: None,
            lab: None,
        }
    }

    /// The file with this client's certificate; `None` with a token.
    pub(crate) fn certificate_file(&self) -> Option<PathBuf> {
        match &self.asker {
            CredentialSource::Token { .. } => None,
            CredentialSource::Certificate(dir) => Some(dir.join("tls.crt")),
        }
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        match &self.asker {
            CredentialSource::Token { ca, .. } => ca.clone(),
            CredentialSource::Certificate(dir) => dir.join("ca.crt"),
        }
    }

    /// The SHA-256 fingerprints of the authorities that this client trusts.
    pub(crate) fn authorities(&self) -> anyhow::Result<BTreeSet<String>> {
        let path = self.ca_file();
        let prints = fingerprints_of_file(&path)
            .with_context(|| format!("failed to load the CA certificate {}", path.display()))?;
        Ok(prints.into_iter().collect())
    }

    /// The end of an error about credentials that a variable has named; else empty.
    pub(crate) fn variable_hint(&self) -> String {
        let (variable, path) = match &self.asker {
            CredentialSource::Token {
                token: Token::Text(_),
                ..
            } => return unset_hint(TOKEN_VARIABLE),
            CredentialSource::Token {
                token: Token::File(path),
                ..
            } => (TOKEN_VARIABLE, path),
            CredentialSource::Certificate(dir) => (CREDENTIALS_VARIABLE, dir),
        };
        match std::env::var_os(variable).is_some_and(|it| it == path.as_os_str()) {
            true => unset_hint(variable),
            false => String::new(),
        }
    }

    /// Loads the credentials.
    pub(crate) fn proof(&self) -> anyhow::Result<RequestAuth> {
        self.load_credentials().map_err(|error| {
            let text = format!("{error:#}{}", self.variable_hint());
            anyhow::Error::new(CodedError::new(text, [MessageCode::BadCredentials]))
        })
    }

    fn load_credentials(&self) -> anyhow::Result<RequestAuth> {
        let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
        match &self.asker {
            CredentialSource::Token { token, ca } => {
                let tls = client_without_certificate(ca, &[b"h2"], is_lead).with_context(|| {
                    format!("failed to load the CA certificate {}", ca.display())
                })?;
                let bearer = Some(token.bearer()?);
                Ok(RequestAuth {
                    tls,
                    bearer,
                    lasts: None,
                })
            }
            CredentialSource::Certificate(dir) => {
                let bad = || format!("failed to load the credentials in {}", dir.display());
                let credentials = Credentials::load(dir).with_context(bad)?;
                let tls = credentials.client(&[b"h2"], is_lead).with_context(bad)?;
                let CertificateInfo {
                    issued_ms,
                    expires_ms,
                    ..
                } = credentials.shown();
                let backdated = u64::try_from(BACKDATED.as_millis()).unwrap_or(0);
                Ok(RequestAuth {
                    tls,
                    bearer: None,
                    lasts: Some([issued_ms.saturating_sub(backdated), expires_ms]),
                })
            }
        }
    }
}

impl Token {
    fn bearer(&self) -> anyhow::Result<HeaderValue> {
        let bad = || match self {
            Self::File(path) => format!("failed to load the token in {}", path.display()),
            Self::Text(_) => "the token in WEFT_TOKEN is invalid".to_owned(),
        };
        let text = match self {
            Self::File(path) => {
                check_secret_mode(path).with_context(bad)?;
                control_model::goal::decode(&fs::read(path).with_context(bad)?).with_context(bad)?
            }
            Self::Text(text) => text.clone(),
        };
        let mut bearer =
            HeaderValue::from_str(&format!("Bearer {}", text.trim())).with_context(bad)?;
        bearer.set_sensitive(true);
        Ok(bearer)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::fs::PermissionsExt;

    use weft_lead::authority::{self, MeshOptions};

    use super::*;

    /// A client that uses a token, and the token's file.
    pub(crate) fn by_token(dir: &Path) -> (Leads, PathBuf) {
        let options = MeshOptions {
            name: "demo".to_owned(),
            prefix4: None,
            prefix6: None,
        };
        authority::init(&dir.join("ca"), &options).unwrap();
        let token = dir.join("token");
        fs::write(&token, "").unwrap();
        fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
        let leads = Leads {
            leads: Vec::new(),
            book: None,
            lab: None,
            asker: CredentialSource::Token {
                token: Token::File(token.clone()),
                ca: dir.join("ca/ca.crt"),
            },
        };
        (leads, token)
    }

    #[test]
    fn the_file_of_a_token_is_read_for_each_request() {
        let dir = tempfile::tempdir().unwrap();
        let (leads, token) = by_token(dir.path());
        for text in ["eyJh.eyJp.b25l", "eyJh.eyJp.dHdv"] {
            fs::write(&token, format!("{text}\n")).unwrap();
            let bearer = leads.proof().unwrap().bearer.unwrap();
            assert_eq!(bearer, format!("Bearer {text}"));
        }
    }

    const SECRET: &str = "ci.0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn flags(lead: &str, credentials: &str, token: &str, context: &str) -> Flags {
        let path = |text: &str| (!text.is_empty()).then(|| PathBuf::from(text));
        Flags {
            leads: lead.parse().into_iter().collect(),
            credentials: path(credentials),
            token: path(token),
            ca: path("ca.crt"),
            context: (!context.is_empty()).then(|| context.to_owned()),
        }
    }

    /// The resolved leads and credentials, in one line.
    fn settled(flags: Flags, typed: &[&str]) -> anyhow::Result<String> {
        let contexts = || {
            Contexts::parse(
                "current: home\ncontexts:\n  home: { leads: ['192.0.2.1:1'], credentials: ann }\n  \
                 ci: { leads: ['192.0.2.2:1'], token: file, ca: its.crt }\n",
                Path::new("/etc/weft"),
            )
        };
        let Leads { leads, asker, .. } = flags.settle(|name| typed.contains(&name), contexts)?;
        let asker = match asker {
            CredentialSource::Certificate(dir) => dir.display().to_string(),
            CredentialSource::Token { token, ca } => format!("{token:?} {}", ca.display()),
        };
        Ok(format!("{} {asker}", leads[0]))
    }

    #[test]
    fn a_flag_beats_a_named_context_and_that_beats_variables_and_they_beat_the_current_one() {
        let lead = "192.0.2.9:1";
        for (flags, typed, want) in [
            (flags("", "", "", ""), vec![], "192.0.2.1:1 /etc/weft/ann"),
            (flags(lead, "", "", ""), vec![], "192.0.2.9:1 /etc/weft/ann"),
            (flags(lead, "bob", "", ""), vec![], "192.0.2.9:1 bob"),
            (
                flags(lead, "bob", "", "ci"),
                vec!["context"],
                "192.0.2.2:1 \"/etc/weft/file\" /etc/weft/its.crt",
            ),
            (
                flags(lead, "bob", "", "ci"),
                vec!["leads", "credentials"],
                "192.0.2.9:1 bob",
            ),
            // An explicit certificate overrides a token in the environment.
            (
                flags(lead, "bob", SECRET, ""),
                vec!["credentials"],
                "192.0.2.9:1 bob",
            ),
            (
                flags(lead, "bob", SECRET, ""),
                vec![],
                "192.0.2.9:1 (a token) ca.crt",
            ),
            (
                flags(lead, "bob", "file", ""),
                vec!["token"],
                "192.0.2.9:1 \"file\" ca.crt",
            ),
        ] {
            assert_eq!(settled(flags, &typed).unwrap(), want, "{typed:?}");
        }
    }

    #[test]
    fn a_token_is_never_shown() {
        let error = settled(flags("192.0.2.9:1", "", SECRET, ""), &["token"]).unwrap_err();
        assert!(!error.to_string().contains(SECRET), "{error}");
        let leads = flags("192.0.2.9:1", "", SECRET, "").settle(|_| false, Contexts::read);
        assert!(!format!("{leads:?}").contains(SECRET));
        let unknown = settled(flags("", "", "", "nowhere"), &[]).unwrap_err();
        assert!(unknown.to_string().contains("ci, home"), "{unknown}");
    }
}
