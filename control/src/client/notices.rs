//! Acts on the headers that come with a lead's answer: the leads' addresses, and certificates that end soon.

use std::{path::Path, sync::Once, time::UNIX_EPOCH};

use control_api::http::{EXPIRES, LEADS};
use http::HeaderMap;
use netmanager_api::dial::HostPort;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use weft_explain::show::units::moment;
use x509_parser::parse_x509_certificate;

use super::{Leads, RequestAuth};

const WARNING_MS: u64 = 30 * 86_400_000;

impl Leads {
    pub(super) fn take_notices(&self, lead: &HostPort, proof: &RequestAuth, headers: &HeaderMap) {
        static WARNED: Once = Once::new();
        let header = |name| headers.get(name).and_then(|it| it.to_str().ok());
        if let Some((book, listed)) = self.book.as_ref().zip(header(LEADS)) {
            let mut listed: Vec<HostPort> =
                listed.split(',').filter_map(|it| it.parse().ok()).collect();
            // The next command then does not wait for a lead that is down.
            listed.sort_by_key(|it| it != lead);
            book.learn(lead, listed);
        }
        let now_ms = UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs() * 1_000);
        let own = proof
            .lasts
            .map(|[_, until_ms]| until_ms)
            .zip(self.certificate_file());
        let own = own.map(|(ends_ms, file)| {
            (
                ends_ms,
                "your certificate".to_owned(),
                file.with_file_name("").display().to_string(),
            )
        });
        let its = header(EXPIRES).and_then(|it| it.parse().ok());
        let its = its.map(|ends_ms| {
            (
                ends_ms,
                format!("the certificate of lead {lead}"),
                "FOLDER, for the credentials of every lead".to_owned(),
            )
        });
        WARNED.call_once(|| {
            let ca_ends_ms = self
                .certificate_file()
                .and_then(|it| ends_ms(&it.with_file_name("ca.crt")));
            if let Some(ends_ms) = ca_ends_ms.filter(|it| *it < now_ms + WARNING_MS) {
                eprintln!(
                    "warning: the mesh's CA expires at {} UTC: replace it with weft cert rotate-ca",
                    moment(ends_ms)
                );
            }
            for (ends_ms, what, folder) in own
                .into_iter()
                .chain(its)
                .filter(|it| it.0 < now_ms + WARNING_MS)
            {
                eprintln!(
                    "warning: {what} expires at {} UTC: run weft cert renew --ca DIR {folder}",
                    moment(ends_ms)
                );
            }
        });
    }
}

/// The expiry of the first certificate in a file. In `ca.crt` that is the CA that signs.
fn ends_ms(file: &Path) -> Option<u64> {
    let der = CertificateDer::from_pem_file(file).ok()?;
    let (_, parsed) = parse_x509_certificate(&der).ok()?;
    Some(u64::try_from(parsed.validity().not_after.timestamp()).ok()? * 1_000)
}
