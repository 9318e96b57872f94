//! The console's names, and the certificate that the token listener shows to browsers.

use std::{
    error::Error,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use axum::http::uri::Authority;
use rustls::{
    ServerConfig,
    crypto::ring::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use weft_console::Site;
use weft_identity::{SERVER_NAME, check_secret_mode};

use crate::{
    error::LeadError,
    options::{CertificateFiles, Options},
};

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn site(options: &Options) -> Site {
    let advertised = options.hosts.get(&options.name);
    let advertised = advertised.and_then(|it| it.parse::<Authority>().ok());
    let mut names = options.console.hosts.clone();
    names.extend(advertised.map(|it| it.host().to_owned()));
    names.extend([SERVER_NAME.to_owned(), options.name.clone()]);
    Site::Named(names.into())
}

impl CertificateFiles {
    fn load(&self) -> Result<Arc<CertifiedKey>, LeadError> {
        let read = || -> Result<_, Box<dyn Error>> {
            let chain = CertificateDer::pem_file_iter(&self.chain)?.collect::<Result<_, _>>()?;
            let key = PrivateKeyDer::from_pem_file(&self.key)?;
            check_secret_mode(&self.key)?;
            Ok(CertifiedKey::from_der(chain, key, &default_provider())?)
        };
        read()
            .map(Arc::new)
            .map_err(|error| LeadError::ConsoleCertificate {
                files: self.clone(),
                reason: error.to_string(),
            })
    }
}

/// Selects the lead's certificate for clients that ask for [`SERVER_NAME`], and the console's for all others.
#[derive(Debug)]
pub(crate) struct CertificateResolver {
    files: CertificateFiles,
    console: RwLock<Arc<CertifiedKey>>,
    mesh: Arc<dyn ResolvesServerCert>,
}

impl CertificateResolver {
    pub(crate) fn install(
        files: CertificateFiles,
        tls: &mut ServerConfig,
    ) -> Result<Arc<Self>, LeadError> {
        let resolver = Arc::new(Self {
            console: RwLock::new(files.load()?),
            mesh: tls.cert_resolver.clone(),
            files,
        });
        tls.cert_resolver = resolver.clone();
        Ok(resolver)
    }

    /// Reloads the files until it is dropped. The last valid pair stays in use.
    pub(crate) async fn follow(&self) {
        let mut is_failing = false;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let loaded = self.files.load();
            let mut current = self.console.write().unwrap_or_else(PoisonError::into_inner);
            match &loaded {
                Ok(new) if new.cert != current.cert => {
                    *current = new.clone();
                    tracing::info!("reloaded the console's certificate");
                }
                Err(error) if !is_failing => {
                    tracing::warn!(
                        %error,
                        help = "harmless while the files are being copied; else correct --console-cert and --console-key before the next restart",
                        "failed to reload the TLS certificate files: keeping the console's previous certificate"
                    );
                }
                _ => {}
            }
            is_failing = loaded.is_err();
        }
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name() == Some(SERVER_NAME) {
            return self.mesh.resolve(hello);
        }
        let console = self.console.read().unwrap_or_else(PoisonError::into_inner);
        Some(console.clone())
    }
}
