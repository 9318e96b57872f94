//! A mesh's certificate authority for one test, in a directory that goes with it.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PublicKeyData,
    SanType,
};
use rustls::{ServerConfig, crypto::ring::default_provider, pki_types::PrivateKeyDer};
use weft_identity::{Credentials, SERVER_NAME, files::Files};

/// The root of the mesh `m`, or an intermediate issuer.
#[derive(Debug)]
pub struct Authority {
    dir: tempfile::TempDir,
    /// Its own certificate, PEM.
    pub certificate: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    #[expect(clippy::new_without_default, reason = "each has a key of its own")]
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "mesh");
        Self::of(CertifiedIssuer::self_signed(params, new_key()).unwrap())
    }

    /// An intermediate issuer, `weft://m/{who}`.
    pub fn delegate(&self, who: &str) -> Self {
        let mut params = named(who);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.distinguished_name.push(DnType::CommonName, who);
        Self::of(CertifiedIssuer::signed_by(params, new_key(), &self.issuer).unwrap())
    }

    fn of(issuer: CertifiedIssuer<'static, KeyPair>) -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            certificate: issuer.pem(),
            issuer,
        }
    }

    /// Credentials for `weft://m/{who}`.
    pub fn issue(&self, who: &str) -> Credentials {
        Credentials::load(&self.issue_files(who)).unwrap()
    }

    /// The folder of new credentials for `weft://m/{who}`.
    pub fn issue_files(&self, who: &str) -> PathBuf {
        self.forge(who, &who.replace('/', "-"), |_| {})
    }

    /// A certificate for `weft://m/{who}` and its key.
    pub fn issue_pem(&self, who: &str) -> (String, String) {
        let key = new_key();
        let certificate = named(who).signed_by(&key, &self.issuer).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    /// TLS for a server outside the mesh, by its DNS name or IP address.
    pub fn server(&self, host: &str) -> Arc<ServerConfig> {
        let (params, key) = (CertificateParams::new([host.to_owned()]), new_key());
        let certificate = params.unwrap().signed_by(&key, &self.issuer).unwrap();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key);
        Arc::new(config.unwrap())
    }

    /// Writes a certificate for `weft://m/{who}`, modified by `spoil`.
    pub fn forge(
        &self,
        who: &str,
        out: &str,
        spoil: impl FnOnce(&mut CertificateParams),
    ) -> PathBuf {
        let dir = self.dir.path().join(out);
        fs::create_dir_all(&dir).expect("a directory");
        let key = new_key();
        let mut params = named(who);
        spoil(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).expect("a signature");
        let key_path = dir.join("tls.key");
        fs::write(dir.join("tls.crt"), certificate.pem()).expect("a file");
        fs::write(dir.join("ca.crt"), &self.certificate).expect("a file");
        fs::write(&key_path, key.serialize_pem()).expect("a file");
        fs::set_permissions(key_path, fs::Permissions::from_mode(0o600)).expect("a mode");
        dir
    }

    /// A certificate for `weft://m/{who}` and this key, modified by `spoil` and followed by the issuer's.
    pub fn sign(
        &self,
        who: &str,
        key: &impl PublicKeyData,
        spoil: impl FnOnce(&mut CertificateParams),
    ) -> String {
        let mut params = named(who);
        spoil(&mut params);
        params.signed_by(key, &self.issuer).unwrap().pem() + &self.certificate
    }

    /// The files of `weft://m/{who}`, signed by a lead.
    pub fn keep(&self, who: &str, chain: &str, key: &KeyPair) -> PathBuf {
        let files = Files {
            chain: chain.into(),
            key: key.serialize_pem().into(),
            authorities: self.certificate.clone().into(),
        };
        let dir = self.dir.path().join(who.replace('/', "-"));
        files.create(&dir).expect("files");
        dir
    }

    /// The directory with one folder per set of credentials.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn state(&self) -> PathBuf {
        self.dir.path().join("state")
    }
}

fn new_key() -> KeyPair {
    KeyPair::generate().unwrap()
}

fn named(who: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec![SERVER_NAME.to_owned()]).expect("a DNS name");
    let uri = format!("weft://m/{who}");
    let uri = uri.as_str().try_into().expect("an ASCII name");
    params.subject_alt_names.push(SanType::URI(uri));
    params
}
