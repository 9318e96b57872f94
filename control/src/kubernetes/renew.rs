//! `weft kubernetes renew`: the chart's daily job, which replaces the certificates that the mesh's key signed.
//!
//! No lead may sign those of leads and users. Each Secret changes in one write; the kubelets bring it to the pods, whose
//! programs reload it without a restart.

use std::time::SystemTime;

use anyhow::{Context, ensure};
use clap::Args;
use k8s_openapi::ByteString;
use kube::{
    Client,
    api::{Patch, PatchParams},
};
use netmanager_api::identity::{CertificateInfo, Role, files::Files};
use serde_json::json;
use weft_lead::authority::rotation;

use super::objects::{ADMIN, AGENT, AUTHORITY, Contents, LEADS, Objects, read, write};

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
/// A holder's own files; only leads have an issuer. `ca.crt` stays as it is.
const RENEWED: [&str; 4] = [CERTIFICATE, KEY, "issuer.crt", "issuer.key"];

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// The namespace of the Secrets.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// This cluster's name.
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// Also renew certificates that are not yet in the last third of their lifetime.
    #[arg(long)]
    force: bool,
}

impl Renew {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let objects = Objects::new(client, &self.namespace);
        let authority = objects.read(AUTHORITY).await?;
        let now_ms = match self.force {
            true => u64::MAX,
            false => u64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_millis())?,
        };
        let mut failures = Vec::new();
        let agent = Role::Agent {
            cluster: self.cluster.clone(),
        };
        // The agent may write its own Secret, so a certificate there proves no identity.
        for (name, role) in [(LEADS, None), (AGENT, Some(&agent)), (ADMIN, None)] {
            let renewal = renew_secret(&objects, name, role, authority.as_ref(), now_ms);
            if let Err(error) = renewal.await {
                failures.push(format!("Secret {name} is not renewed: {error:#}"));
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }
}

async fn renew_secret(
    objects: &Objects,
    name: &str,
    role: Option<&Role>,
    authority: Option<&Contents>,
    now_ms: u64,
) -> anyhow::Result<()> {
    // The init Job has not made it yet, or the admin keeps that certificate elsewhere.
    let secret = objects.read(name).await?.unwrap_or_default();
    let changes = renewed(&secret, role, authority, now_ms)?;
    if changes.is_empty() {
        println!("nothing is due in Secret {name}");
        return Ok(());
    }
    let data = changes
        .into_iter()
        .map(|(file, content)| (file, json!(ByteString(content))));
    let patch = Patch::Merge(json!({ "data": serde_json::Map::from_iter(data) }));
    let params = PatchParams::default();
    objects.secrets.patch(name, &params, &patch).await?;
    println!("renewed Secret {name}");
    Ok(())
}

/// The new files of a Secret. It has one holder, or several whose files begin with `NAME.`. With `role`, no other is signed.
fn renewed(
    secret: &Contents,
    role: Option<&Role>,
    authority: Option<&Contents>,
    now_ms: u64,
) -> anyhow::Result<Contents> {
    let mut changes = Contents::new();
    for prefix in secret.keys().filter_map(|it| it.strip_suffix(CERTIFICATE)) {
        let own = RENEWED.iter().filter_map(|file| {
            let content = secret.get(&format!("{prefix}{file}"))?;
            Some(((*file).to_owned(), content.clone()))
        });
        let mut own: Contents = own.collect();
        let trusted = secret.get("ca.crt").context("it has no ca.crt")?;
        own.insert("ca.crt".to_owned(), trusted.clone());
        let dir = tempfile::tempdir()?;
        let (holder, ca) = (dir.path().join("holder"), dir.path().join("ca"));
        write(&holder, &own)?;
        let shown = CertificateInfo::of_file(&holder.join(CERTIFICATE))?;
        if !is_due(&shown, now_ms) {
            continue;
        }
        ensure!(
            role.is_none_or(|it| *it == shown.identity.role),
            "{prefix}{CERTIFICATE} names {}, which is not this cluster's agent: delete the Secret, and run helm upgrade",
            shown.identity
        );
        let authority = authority.with_context(|| {
            format!(
                "{prefix}{CERTIFICATE} is due, and there is no Secret {AUTHORITY} with the mesh's key: \
                 create it from your copy, at least until this job has run"
            )
        })?;
        write(&ca, authority)?;
        rotation::renew(&ca, &holder)?;
        let mut fresh = read(&holder, "")?;
        fresh.retain(|file, _| RENEWED.contains(&file.as_str()));
        let files = Files {
            chain: fresh.get(CERTIFICATE).cloned().unwrap_or_default(),
            key: fresh.get(KEY).cloned().unwrap_or_default(),
            authorities: trusted.clone(),
        };
        files.check().with_context(|| {
            format!(
                "its ca.crt does not trust the key in Secret {AUTHORITY}: put the current key there"
            )
        })?;
        let named = |(file, content): (String, Vec<u8>)| (format!("{prefix}{file}"), content);
        changes.extend(fresh.into_iter().map(named));
    }
    Ok(changes)
}

/// True in the last third of a certificate's lifetime, and after it. The agent renews one that a lead signed.
fn is_due(shown: &CertificateInfo, now_ms: u64) -> bool {
    let lifetime_ms = shown.expires_ms.saturating_sub(shown.issued_ms);
    !shown.is_signed_by_a_lead() && now_ms >= shown.expires_ms - lifetime_ms / 3
}

#[cfg(test)]
mod tests {
    use netmanager_api::identity::{Access, Credentials};
    use weft_lead::authority::{self, MeshOptions};

    use super::*;

    /// The Secrets of the authority, of leads a and b, and of the admin.
    fn secrets() -> [Contents; 3] {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let options = MeshOptions {
            name: "weft".to_owned(),
            prefix4: None,
            prefix6: None,
        };
        authority::init(&path("ca"), &options).unwrap();
        let ca = read(&path("ca"), "").unwrap();
        let mut leads = Contents::from([("ca.crt".to_owned(), ca["ca.crt"].clone())]);
        for name in ["a", "b"] {
            authority::delegate(&path("ca"), name, &path(name)).unwrap();
            leads.extend(read(&path(name), &format!("{name}.")).unwrap());
        }
        let role = Role::User {
            name: "admin".to_owned(),
            access: Access::Admin,
        };
        authority::issue(&path("ca"), role, &path("admin")).unwrap();
        [ca, leads, read(&path("admin"), "").unwrap()]
    }

    fn in_days(days: u64) -> u64 {
        (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + days * 86_400) * 1_000
    }

    fn identity(files: &Contents) -> String {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), files).unwrap();
        Credentials::load(dir.path()).unwrap().identity.to_string()
    }

    #[test]
    fn every_lead_gets_a_new_certificate_and_issuer_in_the_last_third_or_after_expiry() {
        let [ca, leads, _] = secrets();
        assert!(
            renewed(&leads, None, Some(&ca), in_days(240))
                .unwrap()
                .is_empty()
        );
        for day in [245, 400] {
            let changes = renewed(&leads, None, Some(&ca), in_days(day)).unwrap();
            assert_eq!(changes.len(), 2 * RENEWED.len(), "{:?}", changes.keys());
            for (file, content) in &changes {
                assert_ne!(&leads[file], content, "{file}");
            }
        }
    }

    #[test]
    fn the_admin_stays_the_admin() {
        let [ca, _, mut admin] = secrets();
        let before = identity(&admin);
        let changes = renewed(&admin, None, Some(&ca), in_days(300)).unwrap();
        assert!(changes.keys().eq([CERTIFICATE, KEY]));
        admin.extend(changes);
        assert_eq!(identity(&admin), before);
    }

    #[test]
    fn the_agents_secret_gets_no_certificate_of_another_role() {
        let [ca, leads, admin] = secrets();
        let agent = Role::Agent {
            cluster: "berlin".to_owned(),
        };
        for planted in [leads, admin] {
            let error = renewed(&planted, Some(&agent), Some(&ca), in_days(300)).unwrap_err();
            let error = error.to_string();
            assert!(error.contains("not this cluster's agent"), "{error}");
        }
    }

    #[test]
    fn the_key_is_missed_only_when_a_certificate_is_due() {
        let [_, leads, _] = secrets();
        assert!(renewed(&leads, None, None, in_days(1)).unwrap().is_empty());
        let error = renewed(&leads, None, None, in_days(300))
            .unwrap_err()
            .to_string();
        assert!(error.contains("no Secret weft-authority"), "{error}");
    }

    #[test]
    fn a_key_that_the_holders_do_not_trust_signs_nothing() {
        let ([_, leads, _], [other, ..]) = (secrets(), secrets());
        let error = renewed(&leads, None, Some(&other), in_days(300)).unwrap_err();
        assert!(error.to_string().contains("does not trust"), "{error}");
    }
}
