//! One way to a repository: a mirror, or its own registry with one login or none.

use std::{
    env,
    error::Error as StdError,
    fs,
    future::poll_fn,
    io, iter,
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use oci_client::{
    Client, RegistryOperation,
    client::{BlobResponse, Certificate, CertificateEncoding, ClientConfig, ClientProtocol},
    errors::{DigestError, OciDistributionError as OciError, OciErrorCode},
    manifest::{
        IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE,
        OCI_IMAGE_MEDIA_TYPE,
    },
    secrets::RegistryAuth,
};
use reqwest::header::ACCEPT;
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{oauth, retry_after::RetryAfter};
use crate::{
    digest::Digest,
    error::{Error, ErrorKind},
    manifest::{MAX_DOCUMENT_BYTES, oversized},
    reference::{DOCKER_HUB, Reference, is_loopback},
    request::Login,
    settings::{Mirror, Settings},
};

const MANIFEST_TYPES: [&str; 4] = [
    OCI_IMAGE_INDEX_MEDIA_TYPE,
    IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
    IMAGE_MANIFEST_MEDIA_TYPE,
];
/// Docker's and Podman's directories of authorities, with a subdirectory per registry.
const CERTS_DIRS: [&str; 2] = ["/etc/docker/certs.d", "/etc/containers/certs.d"];
/// The growth of the process during one request at which the response counts as endless.
const MAX_GROWTH_KIB: u64 = 64 << 10;

/// A client after its login, and its bearer token.
type Session = (Client, Option<String>);

pub(super) struct Endpoint<'a> {
    settings: &'a Settings,
    reference: &'a Reference,
    mirror: Option<Mirror>,
    pub(super) login: Option<Login>,
    /// Each endpoint has its own, so no token reaches another.
    session: Mutex<Option<Session>>,
    /// True once a manifest was refused. A registry whose `/v2/` is open names its token server only then.
    is_challenged: AtomicBool,
    pub(super) retry_after: RetryAfter,
}

impl<'a> Endpoint<'a> {
    /// The mirrors, which get no login, then the registry with each login.
    pub(super) fn all(
        settings: &'a Settings,
        reference: &'a Reference,
        logins: &[Login],
    ) -> Result<Vec<Self>, Error> {
        // The client panics without the host's authorities, even for plain HTTP.
        if rustls_native_certs::load_native_certs().certs.is_empty() {
            let message = "this host has no certificate authorities: install ca-certificates";
            return Err(Error::new(ErrorKind::Io, message));
        }
        let mirrors = settings.mirrors_of(&reference.registry);
        let mirrors = mirrors.map_err(|message| Error::new(ErrorKind::Io, message))?;
        let mirrors = mirrors.into_iter().map(|mirror| (Some(mirror), None));
        let own = logins.iter().map(|login| (None, Some(login.clone())));
        let anonymous = logins.is_empty().then_some((None, None));
        let endpoint = |(mirror, login)| Self {
            settings,
            reference,
            mirror,
            login,
            session: Mutex::new(None),
            is_challenged: AtomicBool::new(false),
            retry_after: RetryAfter::default(),
        };
        Ok(mirrors.chain(own).chain(anonymous).map(endpoint).collect())
    }

    fn host(&self) -> &str {
        match (&self.mirror, self.reference.registry.as_str()) {
            (Some(mirror), _) => &mirror.host,
            (None, DOCKER_HUB) => "registry-1.docker.io",
            (None, registry) => registry,
        }
    }

    fn allows_plain(&self) -> bool {
        is_loopback(self.host()) || self.settings.is_insecure(self.host())
    }

    /// An error that begins with this endpoint's name.
    pub(super) fn error(&self, kind: ErrorKind, problem: impl std::fmt::Display) -> Error {
        let role = self.mirror.as_ref().map_or("registry", |_| "mirror");
        Error::new(kind, format_args!("{role} {} {problem}", self.host()))
    }

    fn target(&self, digest: Option<&Digest>) -> oci_client::Reference {
        let Reference {
            registry,
            path,
            tag,
            ..
        } = self.reference.clone();
        let mut target = match &self.mirror {
            Some(mirror) => {
                let path = format!("{}{path}", mirror.prefix);
                let mut target = oci_client::Reference::with_tag(registry, path, tag);
                target.set_mirror_registry(mirror.host.clone());
                target
            }
            None => oci_client::Reference::with_tag(self.host().to_owned(), path, tag),
        };
        if let Some(digest) = digest {
            target = target.clone_with_digest(digest.to_string());
        }
        target
    }

    fn auth(&self) -> RegistryAuth {
        let login = self.login.as_ref();
        let with_password = login.filter(|it| it.identity_token().is_none());
        with_password.map_or(RegistryAuth::Anonymous, |it| {
            RegistryAuth::Basic(it.user.clone(), it.password.clone())
        })
    }

    /// The manifest with this digest, or else that of the tag.
    pub(super) async fn manifest(&self, digest: Option<&Digest>) -> Result<Vec<u8>, Error> {
        let ((client, token), target, auth) =
            (self.session().await?, self.target(digest), self.auth());
        // The client verifies the digest.
        let response = bounded(client.pull_manifest_raw(&target, &auth, &MANIFEST_TYPES)).await;
        if matches!(response, Err(OciError::UnauthorizedError { .. }))
            && !self.is_challenged.swap(true, Relaxed)
        {
            self.reset();
            return Box::pin(self.manifest(digest)).await;
        }
        let (body, _) = self.checked(response, token).await?;
        if body.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(oversized("the manifest"));
        }
        Ok(body.to_vec())
    }

    /// Asks for a blob from `offset` on. A registry may send all of it instead.
    pub(super) async fn blob(&self, digest: &Digest, offset: u64) -> Result<BlobResponse, Error> {
        let ((client, token), target) = (self.session().await?, self.target(None));
        let digest = digest.to_string();
        let response = match offset {
            0 => bounded(client.pull_blob_stream(&target, digest.as_str()))
                .await
                .map(BlobResponse::Full),
            _ => {
                let rest = client.pull_blob_stream_partial(&target, digest.as_str(), offset, None);
                match bounded(rest).await {
                    Err(OciError::ServerError { code: 416, .. }) => {
                        let problem =
                            format!("sent fewer bytes of blob {digest} than its manifest says");
                        return Err(self.error(ErrorKind::Corrupt, problem));
                    }
                    response => response,
                }
            }
        };
        self.checked(response, token).await
    }

    /// Classifies a failure, and learns how long a rate limit lasts.
    async fn checked<T>(
        &self,
        response: Result<T, OciError>,
        token: Option<String>,
    ) -> Result<T, Error> {
        let cause = match response {
            Ok(value) => return Ok(value),
            Err(cause) => cause,
        };
        let error = self.classify(&cause);
        if let OciError::RegistryError { url, .. } | OciError::ServerError { url, .. } = &cause
            && error.kind == ErrorKind::RateLimited
            && let Ok(client) = oauth::client(&self.config(ClientProtocol::Https)?)
        {
            let request = client.get(url).header(ACCEPT, MANIFEST_TYPES.join(", "));
            // After a redirect, the URL may be another server's, or a plain one.
            let is_own = url.split('/').nth(2) == Some(self.host())
                && (url.starts_with("https:") || self.allows_plain());
            let request = match (token, self.auth()) {
                (Some(token), _) if is_own => request.bearer_auth(token),
                (_, RegistryAuth::Basic(user, password)) if is_own => {
                    request.basic_auth(user, Some(password))
                }
                _ => request,
            };
            self.retry_after.learn(request).await;
        }
        Err(error)
    }

    /// Classifies a failure in the middle of a blob.
    pub(super) fn interrupted(&self, error: &io::Error) -> Error {
        match error.get_ref().and_then(|it| it.downcast_ref()) {
            Some(error) => self.wrong_digest(error),
            None => {
                let problem = format!("broke off the transfer: {}", root_cause(error));
                self.error(ErrorKind::Unreachable, problem)
            }
        }
    }

    /// Makes the next request log in again, since a token may have expired.
    pub(super) fn reset(&self) {
        *self.session.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    async fn session(&self) -> Result<Session, Error> {
        if !self.retry_after.remaining().is_zero() {
            return Err(self.status(429, ""));
        }
        let slot = || self.session.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(session) = slot().clone() {
            return Ok(session);
        }
        let session = self.connect().await?;
        *slot() = Some(session.clone());
        Ok(session)
    }

    /// Tries HTTPS, then plain HTTP where that is allowed. A bad certificate never leads to plain HTTP.
    async fn connect(&self) -> Result<Session, Error> {
        let (target, auth) = (self.target(None), self.auth());
        let log_in = async |protocol: ClientProtocol| {
            let config = self.config(protocol)?;
            if let Some(token) = self.login.as_ref().and_then(Login::identity_token) {
                return Ok(bounded(self.redeem(config, token)).await);
            }
            let client = Client::try_from(config).map_err(|it| no_client(&it))?;
            let token = bounded(client.auth(&target, &auth, RegistryOperation::Pull)).await;
            if !matches!(token, Ok(None)) || !self.is_challenged.load(Relaxed) {
                return Ok::<_, Error>(token.map(|it| (client, it)));
            }
            Ok(bounded(self.answer_challenge(client)).await)
        };
        if !self.mirror.as_ref().is_some_and(|mirror| mirror.is_plain) {
            match log_in(ClientProtocol::Https).await? {
                Err(error) if self.allows_plain() && self.has_no_tls(&error) => {}
                session => return session.map_err(|error| self.classify(&error)),
            }
        }
        let session = log_in(ClientProtocol::Http).await?;
        session.map_err(|error| self.classify(&error))
    }

    /// A client that has logged in with an identity token.
    async fn redeem(&self, config: ClientConfig, token: &str) -> Result<Session, OciError> {
        let target = self.target(self.reference.digest.as_ref());
        let (path, name) = (target.repository(), target.digest().or(target.tag()));
        let root = match config.protocol {
            ClientProtocol::Http => format!("http://{}/v2/", self.host()),
            _ => format!("https://{}/v2/", self.host()),
        };
        let manifest = format!("{root}{path}/manifests/{}", name.unwrap_or_default());
        let bearer =
            oauth::bearer_token(&oauth::client(&config)?, &[root, manifest], path, token).await?;
        let auth = bearer.map_or(RegistryAuth::Anonymous, RegistryAuth::Bearer);
        let client = Client::try_from(config)?;
        let token = client.auth(&target, &auth, RegistryOperation::Pull).await?;
        Ok((client, token))
    }

    /// Gives the client the token for the challenge of the manifest's URL.
    async fn answer_challenge(&self, client: Client) -> Result<Session, OciError> {
        let target = self.target(self.reference.digest.as_ref());
        let name = target.digest().or(target.tag()).unwrap_or_default();
        // The client takes its challenge from REGISTRY/v2/ alone, so the rest of that URL becomes a query.
        let mut asked = target.clone();
        asked.set_mirror_registry(format!(
            "{}/v2/{}/manifests/{name}?",
            self.host(),
            target.repository()
        ));
        let token = client
            .auth(&asked, &self.auth(), RegistryOperation::Pull)
            .await?;
        if let Some(auth) = token.clone().map(RegistryAuth::Bearer) {
            client.auth(&target, &auth, RegistryOperation::Pull).await?;
        }
        Ok((client, token))
    }

    /// True if the first request, not that for a token, found no TLS server.
    fn has_no_tls(&self, error: &OciError) -> bool {
        let OciError::RequestError(error) = error else {
            return false;
        };
        error.url().is_some_and(|url| url.path() == "/v2/") && !is_bad_certificate(error)
    }

    fn config(&self, protocol: ClientProtocol) -> Result<ClientConfig, Error> {
        let timeout = Some(Duration::from_secs(self.settings.timeout_seconds.into()));
        let variable = |name: &str| {
            let names = [name.to_owned(), name.to_ascii_lowercase()];
            let mut values = names.into_iter().filter_map(|name| env::var(name).ok());
            values.find(|value| !value.is_empty())
        };
        let exceptions = variable("NO_PROXY").unwrap_or_default();
        Ok(ClientConfig {
            protocol,
            accept_invalid_certificates: self.settings.is_insecure(self.host()),
            extra_root_certificates: self.authorities()?,
            read_timeout: timeout,
            connect_timeout: timeout,
            user_agent: concat!("weft/", env!("CARGO_PKG_VERSION")),
            https_proxy: variable("HTTPS_PROXY"),
            http_proxy: variable("HTTP_PROXY"),
            no_proxy: Some(format!("localhost,127.0.0.0/8,::1,{exceptions}")),
            ..ClientConfig::default()
        })
    }

    fn authorities(&self) -> Result<Vec<Certificate>, Error> {
        let dirs = CERTS_DIRS.map(|dir| Path::new(dir).join(self.host()));
        let installed = dirs.iter().flat_map(fs::read_dir).flatten().flatten();
        let installed = installed.map(|entry| entry.path());
        let installed = installed.filter(|path| path.extension().is_some_and(|it| it == "crt"));
        let files: Vec<PathBuf> = installed.chain(self.settings.ca_files.clone()).collect();
        let mut authorities = Vec::new();
        for path in files {
            let unusable = |problem: &dyn std::fmt::Display| {
                let message = format!("failed to read the CA file {}: {problem}", path.display());
                Error::new(ErrorKind::Io, message)
            };
            let found: Vec<_> = CertificateDer::pem_file_iter(&path)
                .and_then(Iterator::collect)
                .map_err(|error| unusable(&error))?;
            if found.is_empty() {
                return Err(unusable(&"it has no certificate in PEM"));
            }
            authorities.extend(found.iter().map(|der| Certificate {
                encoding: CertificateEncoding::Der,
                data: der.to_vec(),
            }));
        }
        Ok(authorities)
    }

    fn classify(&self, error: &OciError) -> Error {
        match error {
            OciError::RequestError(error) => {
                let cause = root_cause(error);
                let hint = if cause.contains("CaUsedAsEndEntity") {
                    ": give it a certificate with CA:FALSE, or add it to images.insecure_registries"
                } else if is_bad_certificate(error) {
                    ": images.ca_files names further authorities"
                } else if cause.contains("corrupt message") {
                    ": if it speaks plain HTTP, add it to images.insecure_registries"
                } else {
                    ""
                };
                let problem = format!("is unreachable: {cause}{hint}");
                self.error(ErrorKind::Unreachable, problem)
            }
            OciError::UnauthorizedError { .. } => self.status(401, ""),
            OciError::ServerError { code, .. } => self.status(*code, ""),
            OciError::RegistryError { envelope, .. } => {
                let first = envelope.errors.first();
                let status = match first.map(|it| &it.code) {
                    Some(OciErrorCode::Toomanyrequests) => 429,
                    Some(OciErrorCode::Unauthorized | OciErrorCode::Denied) => 403,
                    _ => 404,
                };
                self.status(status, first.map_or("", |it| &it.message))
            }
            // The client keeps only the body of a token server's response.
            OciError::AuthenticationFailure(body) => {
                let body = body.to_ascii_lowercase().replace(' ', "");
                let outages = ["unavailable", "gateway", "internalserver"];
                if body.contains("toomanyrequests") {
                    self.status(429, "")
                } else if outages.iter().any(|word| body.contains(word)) {
                    self.error(ErrorKind::Unreachable, "has no working token server")
                } else {
                    self.status(401, "")
                }
            }
            OciError::DigestError(error) => self.wrong_digest(error),
            // The parser's message could quote the token.
            OciError::RegistryTokenDecodeError(_) => {
                self.error(ErrorKind::Unreachable, "sent a malformed token")
            }
            OciError::IoError(error) => self.error(ErrorKind::Corrupt, error),
            error => self.error(ErrorKind::Unreachable, format!("failed: {error}")),
        }
    }

    fn status(&self, status: u16, detail: &str) -> Error {
        let detail = match detail {
            "" => String::new(),
            detail => format!(" ({detail})"),
        };
        let (kind, problem) = match (status, &self.login) {
            (401 | 403, Some(login)) => {
                let name = &login.secret_name;
                let problem = format!("refuses the login of pull secret {name}{detail}");
                (ErrorKind::Denied, problem)
            }
            (401 | 403, None) if self.mirror.is_some() => {
                let problem = format!("wants a login{detail}, and mirrors get none");
                (ErrorKind::Denied, problem)
            }
            (401 | 403, None) => (
                ErrorKind::Denied,
                format!(
                    "wants a login{detail}, or has no such repository: check the name, or add a secret for it to imagePullSecrets"
                ),
            ),
            (404, _) => (ErrorKind::NotFound, format!("does not have it{detail}")),
            (429, _) => (
                ErrorKind::RateLimited,
                format!("limits the rate of pulls{detail}"),
            ),
            _ => (ErrorKind::Unreachable, format!("answers HTTP {status}")),
        };
        self.error(kind, problem)
    }

    fn wrong_digest(&self, error: &DigestError) -> Error {
        let problem = format!("sent content with a wrong digest: {error}");
        self.error(ErrorKind::Corrupt, problem)
    }
}

fn no_client(error: &OciError) -> Error {
    let message = format!(
        "failed to set up HTTPS: {}: check images.ca_files and HTTPS_PROXY",
        root_cause(error)
    );
    Error::new(ErrorKind::Io, message)
}

/// The outer errors only repeat the URL, which may have a signature in its query.
fn root_cause(error: &(dyn StdError + 'static)) -> String {
    let chain = iter::successors(Some(error), |error| (*error).source());
    chain.last().unwrap_or(error).to_string()
}

fn is_bad_certificate(error: &(dyn StdError + 'static)) -> bool {
    root_cause(error).contains("certificate")
}

/// Ends a request whose response fills the memory. The client reads manifests, tokens and errors without a limit.
async fn bounded<T>(request: impl Future<Output = Result<T, OciError>>) -> Result<T, OciError> {
    let resident_kib = || {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let mut words = status.split_once("RssAnon:")?.1.split_whitespace();
        words.next()?.parse::<u64>().ok()
    };
    let limit = resident_kib().unwrap_or(0) + MAX_GROWTH_KIB;
    let mut request = pin!(request);
    poll_fn(|context| match resident_kib() {
        Some(resident) if resident > limit => {
            let error = io::Error::other("sent a response that is too large");
            Poll::Ready(Err(error.into()))
        }
        _ => request.as_mut().poll(context),
    })
    .await
}
