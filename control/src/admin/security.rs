//! `weft token`, certificate revocation and `weft audit`.

use std::{
    fs::{self, OpenOptions},
    io::{ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use control_api::http::{
    AuditEntry, Changed, ExposedSecret, Revocation, RevocationRequest, RevocationResult,
    Token as Shown, TokenRequest,
};
use control_model::name::Name;
use weft_identity::{Access, CertificateInfo as Certificate, Identity, Role, fingerprint};

use crate::{
    client::{ApiRequest, Refused},
    credentials::random_secret,
    daemon, show,
    user::Common,
};

/// Tokens for the control API, for tools that cannot have a certificate.
#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Creates a token; the output file holds the only copy of its secret.
    Create(Create),
    /// Lists the valid tokens.
    List(List),
    /// Revokes a token.
    Revoke(Revoke),
}

impl Token {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Create(create) => create.run(),
            Self::List(list) => list
                .common
                .answer(&ApiRequest::get("/v1/tokens"), show::list::<Shown>),
            Self::Revoke(revoke) => revoke.run(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The token's name, shown in the audit log.
    name: Name,
    /// The token's access: viewer, deployer/NAMESPACE[/NAMESPACE...], operator/CLUSTER or admin.
    #[arg(long, value_name = "ACCESS")]
    access: Access,
    /// The token's lifetime in whole days, as in 90d.
    #[arg(long = "ttl", value_name = "TIME", default_value = "30d", value_parser = daemon::whole_days)]
    ttl_days: u64,
    /// The file to write the token to; it must not exist, and only its owner may read it.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    #[command(flatten)]
    common: Common,
}

impl Create {
    fn run(self) -> anyhow::Result<()> {
        let secret = random_secret()?;
        let request = TokenRequest {
            name: self.name.to_string(),
            hash: fingerprint(secret.as_bytes()),
            access: self.access.to_string(),
            days: self.ttl_days,
        };
        let ask = ApiRequest::post("/v1/tokens").json(&request)?;
        let text = |_: &Changed| {
            let (name, access, days) = (&self.name, &self.access, request.days);
            format!(
                "wrote token {name} ({access}, {days} days) to {}",
                self.out.display()
            )
        };
        let content = format!("{}.{secret}\n", self.name);
        keep_secret(&self.out, &content, "check with weft token list", || {
            self.common.answer(&ask, text)
        })
    }
}

/// Writes the new, owner-only file of `--out`, whole or not at all.
pub(crate) fn write_out(path: &Path, content: &str) -> anyhow::Result<()> {
    let out = path.display();
    let failed = || format!("failed to write {out}");
    let mut options = OpenOptions::new();
    let mut file = match options.write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!("--out {out} exists: remove it, or name another file")
        }
        opened => opened.with_context(failed)?,
    };
    file.write_all(content.as_bytes())
        .and_then(|()| file.sync_all())
        .inspect_err(|_| _ = fs::remove_file(path))
        .with_context(failed)
}

/// Writes a secret to a new owner-only file before registering it, because a registered but lost secret would block the
/// next one. Removes the file if the leads refuse. If no lead answers, `check` tells the user how to find out the
/// result.
pub(crate) fn keep_secret<T>(
    path: &Path,
    content: &str,
    check: &str,
    ask: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let out = path.display();
    write_out(path, content)?;
    ask().map_err(|error| {
        if error.is::<Refused>() {
            // The secret is not valid, so a leftover file is harmless.
            _ = fs::remove_file(path);
            return error;
        }
        error.context(format!(
            "the secret in {out} may or may not have been registered ({check})"
        ))
    })
}

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The token's name.
    name: Name,
    #[command(flatten)]
    common: Common,
}

impl Revoke {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/tokens/{}", self.name);
        let ask = ApiRequest::delete(&path);
        let text = |changed: &Changed| match changed.changed {
            true => format!("token {} is revoked", self.name),
            false => format!("there was no token {}", self.name),
        };
        self.common.answer(&ask, text)
    }
}

impl List {
    pub(crate) fn revocations(self) -> anyhow::Result<()> {
        self.common.answer(
            &ApiRequest::get("/v1/revocations"),
            show::list::<Revocation>,
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct RevokeCertificate {
    /// The holder, as in weft://MESH/node/CLUSTER/NODE. Revokes all certificates issued so far; later ones are valid.
    /// For a host, also revokes the identities that it obtained, and lists the secrets to change.
    #[arg(required_unless_present = "file")]
    holder: Option<String>,
    /// Revoke only the certificate in this file (a tls.crt).
    #[arg(long, value_name = "FILE", conflicts_with = "holder")]
    file: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

impl RevokeCertificate {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let request = match (&self.file, self.holder) {
            (Some(file), _) => {
                let certificate = Certificate::of_file(file)
                    .with_context(|| format!("{} is not a valid certificate", file.display()))?;
                RevocationRequest {
                    holder: certificate.identity.to_string(),
                    certificate: Some(certificate.fingerprint),
                }
            }
            (None, holder) => RevocationRequest {
                holder: holder
                    .context("missing certificate to revoke: name its holder, or use --file")?,
                certificate: None,
            },
        };
        let ask = ApiRequest::post("/v1/revocations").json(&request)?;
        let text = |result: &RevocationResult| match &request.certificate {
            Some(certificate) => {
                format!("certificate {certificate} of {} is revoked", request.holder)
            }
            None => revoked_by_name(&request.holder, result),
        };
        self.common.answer(&ask, text)
    }
}

fn revoked_by_name(holder: &str, result: &RevocationResult) -> String {
    let way_back = match holder.parse().map(|it: Identity| it.role) {
        Ok(Role::Agent { .. } | Role::Node { .. }) => "the real host must join again",
        _ => "create a new one with weft cert issue",
    };
    let mut lines = vec![format!(
        "all certificates issued to {holder} so far are revoked: {way_back}"
    )];
    let others = result.also_revoked.iter();
    lines.extend(others.map(|it| format!("also revoked: {it}")));
    for (is_held, title) in [
        (
            true,
            "if the host was stolen, change the secrets that it has:",
        ),
        (
            false,
            "if the host was stolen, change those that it may have had, since their services are or were in its cluster:",
        ),
    ] {
        let secrets = result.secrets.iter().filter(|it| it.is_held == is_held);
        let commands = Vec::from_iter(secrets.map(|it| format!("  {}", changing(it))));
        if !commands.is_empty() {
            lines.push(title.to_owned());
            lines.extend(commands);
        }
    }
    lines.extend(result.notes.iter().map(|it| format!("note: {it}")));
    lines.join("\n")
}

/// The command that changes this value and no other.
fn changing(secret: &ExposedSecret) -> String {
    let name = format!("{}/{}", secret.namespace, secret.name);
    let command = match (&secret.cluster, secret.generated) {
        (None, false) => format!("weft secret set {name}"),
        (None, true) => format!("weft secret delete {name} && weft secret set {name} --generate"),
        (Some(site), false) => format!("weft secret set {name} --cluster {site}"),
        (Some(site), true) => format!("weft secret set {name} --cluster {site} --generate"),
    };
    match secret.opens_backups {
        true => format!("{command}   # keep its RESTIC_PASSWORD, or its backups no longer open"),
        false => command,
    }
}

/// Shows who changed what.
#[derive(Debug, Args)]
pub(crate) struct Audit {
    /// The number of changes to show, newest first.
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    common: Common,
}

impl Audit {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/audit?limit={}", self.limit);
        self.common
            .answer(&ApiRequest::get(&path), show::list::<AuditEntry>)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_prints_the_command_for_each_secret() {
        let mut result: RevocationResult =
            serde_json::from_str(r#"{"changed":true,"index":7}"#).unwrap();
        assert_eq!(revoked_by_name("n", &result).lines().count(), 1);
        result.also_revoked = vec!["weft://demo/agent/edge".to_owned()];
        result.secrets =
            Vec::from(
                [("old", false), ("db", true)].map(|(name, is_held)| ExposedSecret {
                    namespace: "shop".to_owned(),
                    name: name.to_owned(),
                    is_held,
                    cluster: (!is_held).then(|| "edge".to_owned()),
                    generated: !is_held,
                    opens_backups: is_held,
                }),
            );
        let text = revoked_by_name("n", &result);
        for part in [
            "also revoked: weft://demo/agent/edge\n",
            "that it has:\n  weft secret set shop/db   # keep its RESTIC_PASSWORD",
            "its cluster:\n  weft secret set shop/old --cluster edge --generate",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
