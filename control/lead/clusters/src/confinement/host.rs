//! Bounds what an agent reports of machines and images, which goes into the log, to other clusters and to terminals.

use control_model::{
    host::HostFacts, image::ImageStatus, name::is_architecture, publish::PortStatus,
    text::shortened,
};

/// Node Feature Discovery gives a node about a hundred labels.
const MAX_LABELS: usize = 256;
const MAX_LABEL_BYTES: usize = 16 << 10;
const MAX_RUNTIME_BYTES: usize = 128;
const MAX_PORTS: usize = 4_096;
const MAX_ADDRESSES: usize = 16;
/// A DNS name with a port, or a service's full name.
const MAX_NAME_BYTES: usize = 260;
const MAX_ERROR_BYTES: usize = 512;
/// Room for a few hundred namespaces in `accepts`.
const MAX_SETTINGS_BYTES: usize = 16 << 10;

/// Removes or shortens illegitimate values, and returns their descriptions, which quote none of them.
pub(super) fn confine(host: &mut HostFacts) -> Vec<String> {
    let mut claims = Vec::new();
    if !host.arch.is_empty() && !is_architecture(&host.arch) {
        claims.push("an invalid architecture name".to_owned());
        host.arch.clear();
    }
    if shorten(&mut host.runtime, MAX_RUNTIME_BYTES) {
        claims.push(format!(
            "a container runtime name of more than {MAX_RUNTIME_BYTES} bytes"
        ));
    }
    shorten(&mut host.runtime_failure, MAX_ERROR_BYTES);
    if host.agent_settings.len() > MAX_SETTINGS_BYTES {
        claims.push(format!(
            "agent settings of more than {MAX_SETTINGS_BYTES} bytes"
        ));
        host.agent_settings.clear();
    }
    let (reported, mut count, mut bytes) = (host.labels.len(), 0, 0);
    host.labels.retain(|key, value| {
        let size = key.len() + value.len();
        let fits = count < MAX_LABELS && bytes + size <= MAX_LABEL_BYTES;
        if fits {
            (count, bytes) = (count + 1, bytes + size);
        }
        fits
    });
    if host.labels.len() < reported {
        claims.push(format!(
            "more than {MAX_LABELS} labels or {MAX_LABEL_BYTES} bytes of them"
        ));
    }
    shorten(&mut host.table_failure, MAX_ERROR_BYTES);
    let reported = host.ports.len();
    host.ports.retain(is_bounded);
    host.ports.truncate(MAX_PORTS);
    if host.ports.len() < reported {
        claims.push(format!(
            "more than {MAX_PORTS} published ports, or one with overlong names"
        ));
    }
    for port in &mut host.ports {
        port.addresses.truncate(MAX_ADDRESSES);
        shorten(&mut port.error, MAX_ERROR_BYTES);
    }
    claims
}

fn is_bounded(port: &PortStatus) -> bool {
    let mut names = port.addresses.iter().chain([&port.service]);
    names.all(|it| it.len() <= MAX_NAME_BYTES)
}

/// Returns true if the text was too long.
fn shorten(text: &mut String, most: usize) -> bool {
    let is_long = text.len() > most;
    if is_long {
        *text = shortened(text, most).into_owned();
    }
    is_long
}

/// Removes a malformed digest, which other clusters would be ordered to pull. Returns true if there was one.
pub(super) fn confine_image(image: &mut ImageStatus) -> bool {
    image.resolved.take_if(|it| !it.is_well_formed()).is_some()
}

#[cfg(test)]
mod tests {
    use control_model::{goal::Protocol, image::ResolvedImage};

    use super::*;

    #[test]
    fn honest_facts_stay_and_excess_goes() {
        let port = PortStatus {
            service: "shop/one/web".to_owned(),
            protocol: Protocol::Tcp,
            port: 443,
            addresses: vec!["lb.example:443".to_owned()],
            error: String::new(),
        };
        let honest = HostFacts {
            arch: "arm64".to_owned(),
            labels: [("disk".to_owned(), "ssd".to_owned())].into(),
            runtime: "runc 1.1.5".to_owned(),
            ports: vec![port.clone()],
            ..HostFacts::default()
        };
        let mut host = honest.clone();
        assert_eq!(confine(&mut host), [""; 0]);
        assert_eq!(host, honest);

        let long = "x".repeat(20_000);
        host.arch = "arm64\nforged".to_owned();
        host.runtime.clone_from(&long);
        host.labels.insert("big".to_owned(), long.clone());
        host.labels
            .extend((0..1_000).map(|it| (format!("l{it}"), String::new())));
        host.ports = vec![
            PortStatus {
                error: long,
                ..port
            };
            4_100
        ];
        let claims = confine(&mut host);
        assert_eq!(claims.len(), 4, "{claims:?}");
        assert_eq!(
            (&*host.arch, host.labels.len(), host.ports.len()),
            ("", MAX_LABELS, MAX_PORTS)
        );
        assert_eq!(host.labels["disk"], "ssd");
        assert!(serde_json::to_vec(&host).unwrap().len() < 4 << 20);
    }

    #[test]
    fn only_a_well_formed_digest_is_kept() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (digest, arch, is_kept) in [
            (&*digest, "amd64", true),
            (&digest, "amd64 or ../x", false),
            ("sha256:abc", "amd64", false),
            (&format!("{digest}/../other"), "amd64", false),
            ("latest", "amd64", false),
        ] {
            let mut image = ImageStatus {
                resolved: Some(ResolvedImage {
                    is_pushed: false,
                    digest: digest.to_owned(),
                    architectures: [arch.to_owned()].into(),
                    is_loaded: false,
                    is_stale: false,
                }),
                is_pulling: true,
                has_data: None,
            };
            assert_eq!(confine_image(&mut image), !is_kept, "{digest} {arch}");
            assert_eq!(
                (image.resolved.is_some(), image.is_pulling),
                (is_kept, true)
            );
        }
    }
}
