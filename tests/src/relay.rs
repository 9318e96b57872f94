//! Certificates for nodes and relays, and a real relay in a test's own process.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

use std::{
    fs,
    net::Ipv6Addr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use netmanager_api::identity::{Credentials, SERVER_NAME};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use weft_relay::Limits;

use crate::Netns;

/// The certificate authority of the mesh `m`.
#[derive(Debug)]
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: TempDir,
}

impl Default for Authority {
    fn default() -> Self {
        Self::new()
    }
}

impl Authority {
    #[must_use]
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "mesh");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Self {
            issuer,
            directory: tempfile::tempdir().unwrap(),
        }
    }

    /// Writes new credentials of `weft://m/ROLE`, such as `node/CLUSTER/NODE` or `relay/NAME`, and returns their folder.
    #[must_use]
    pub fn issue(&self, role: &str) -> PathBuf {
        let mut params = CertificateParams::new(vec![SERVER_NAME.to_owned()]).unwrap();
        let uri = format!("weft://m/{role}").as_str().try_into().unwrap();
        params.subject_alt_names.push(SanType::URI(uri));
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let folder = self.directory.path().join(role.replace('/', "-"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("tls.crt"), certificate.pem()).unwrap();
        fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
        fs::write(folder.join("ca.crt"), self.issuer.pem()).unwrap();
        let private = fs::Permissions::from_mode(0o600);
        fs::set_permissions(folder.join("tls.key"), private).unwrap();
        folder
    }
}

/// A relay on one thread, as beside a lead. Dropping it closes its connections.
#[derive(Debug)]
pub struct Relay {
    _runtime: Runtime,
}

impl Relay {
    /// Listens on `port` of every address of `netns`, in both families, without a cap on rates.
    #[must_use]
    pub fn start(netns: &Netns, port: u16, credentials: &Path) -> Self {
        let credentials = Credentials::load(credentials).unwrap();
        let relay = weft_relay::Relay::new(&credentials, Limits::default()).unwrap();
        let runtime = runtime_in(netns);
        let listener = netns.run(|| {
            let _context = runtime.enter();
            weft_relay::listen((Ipv6Addr::UNSPECIFIED, port).into())
        });
        runtime.spawn(relay.serve(listener.unwrap()));
        Self { _runtime: runtime }
    }
}

/// A runtime whose one worker thread is in `netns`.
#[must_use]
pub fn runtime_in(netns: &Netns) -> Runtime {
    let build = || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).enable_all().build()
    };
    netns.run(build).unwrap()
}
