//! `weft init` and `weft cert`.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand, ValueEnum};
use ipnet::{Ipv4Net, Ipv6Net};
use serde_json::json;
use weft_identity::{Access, Identity, Role};
use weft_lead::authority::{self, DEFAULT_PREFIX4, Lifetime, MeshOptions, rotation};

use crate::{
    admin::security::{List, RevokeCertificate},
    user::{Format, Output},
};

/// Creates a mesh.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The output directory for the authority's key and certificate and the mesh file.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The mesh's name.
    #[arg(long, value_name = "NAME")]
    mesh: String,
    #[command(flatten)]
    prefixes: Prefixes,
    #[command(flatten)]
    output: Output,
}

/// The address space of a new mesh.
#[derive(Debug, Args)]
pub(crate) struct Prefixes {
    /// The mesh's IPv4 space, /12 to /16.
    #[arg(long, value_name = "PREFIX", default_value_t = DEFAULT_PREFIX4)]
    prefix4: Ipv4Net,
    /// Create an IPv6-only mesh.
    #[arg(long, conflicts_with = "prefix4")]
    no_ipv4: bool,
    /// The mesh's ULA /48; random when it is left out.
    #[arg(long, value_name = "PREFIX")]
    prefix6: Option<Ipv6Net>,
}

impl Prefixes {
    pub(crate) fn of_mesh(&self, name: String) -> MeshOptions {
        MeshOptions {
            name,
            prefix4: (!self.no_ipv4).then_some(self.prefix4),
            prefix6: self.prefix6,
        }
    }
}

impl Init {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let options = self.prefixes.of_mesh(self.mesh);
        let mesh = authority::init(&self.dir, &options)?;
        let prefix4 = mesh.prefix4.map(|prefix| format!(" and {prefix}"));
        let dir = self.dir.display();
        let text = format!(
            "created mesh {} with the address space {}{}; its CA and mesh.json are in {dir} (keep {dir}/ca.key safe)",
            mesh.name,
            mesh.prefix6,
            prefix4.unwrap_or_default(),
        );
        let fields = json!({
            "mesh": mesh.name,
            "prefix4": mesh.prefix4,
            "prefix6": mesh.prefix6,
            "dir": dir.to_string(),
        });
        self.output.format.print(&fields, &text)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Issues a certificate for a lead, agent, node, relay or user.
    Issue {
        #[command(flatten)]
        issue: IssueArgs,
        #[command(flatten)]
        output: Output,
    },
    /// Renews certificates in place.
    Renew(Renew),
    /// Revokes one certificate, or all that were issued to an identity so far.
    Revoke(RevokeCertificate),
    /// Lists the revoked certificates and identities.
    Revocations(List),
    /// Rotates the mesh's certificate authority (CA) without downtime, in three steps.
    #[command(subcommand)]
    RotateCa(Authority),
}

impl Cert {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Issue { issue, output } => issue.run(output.format),
            Self::Renew(renew) => renew.run(),
            Self::Revoke(revoke) => revoke.run(),
            Self::Revocations(list) => list.revocations(),
            Self::RotateCa(step) => step.run(),
        }
    }
}

/// The role of the certificate's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RoleKind {
    Lead,
    Agent,
    Node,
    Relay,
    User,
}

#[derive(Debug, Args)]
pub(crate) struct IssueArgs {
    /// The CA directory that `weft init` created.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// The role of the certificate's holder.
    #[arg(long, value_enum)]
    role: RoleKind,
    /// The name of the lead, node, relay or user; for an agent, the cluster's name.
    #[arg(long, value_name = "NAME")]
    name: String,
    /// The cluster of a node.
    #[arg(long, value_name = "CLUSTER", required_if_eq("role", "node"))]
    cluster: Option<String>,
    /// A user's access: viewer, deployer/NAMESPACE[/NAMESPACE...], operator/CLUSTER or admin. Only the user named admin may leave it out.
    #[arg(long, value_name = "ACCESS")]
    access: Option<Access>,
    /// Also write issuer.crt and issuer.key, with which a lead signs certificates for clusters that join by token. The
    /// lead's own certificate is issued if it is missing.
    #[arg(long)]
    issuer: bool,
    /// The output directory for tls.crt, tls.key and ca.crt.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

impl IssueArgs {
    fn run(self, format: Format) -> anyhow::Result<()> {
        let (dir, issuer) = (self.out.display().to_string(), self.issuer);
        let identity = self.sign()?;
        let identity = identity.to_string();
        let files = if issuer {
            "certificate and intermediate CA"
        } else {
            "certificate"
        };
        let text = format!("wrote the {files} of {identity} to {dir}");
        format.print(
            &json!({ "identity": identity, "dir": dir, "issuer": issuer }),
            &text,
        )
    }

    fn sign(self) -> anyhow::Result<Identity> {
        let name = self.name;
        if self.issuer {
            ensure!(
                self.role == RoleKind::Lead,
                "--issuer is for --role lead: only leads may hold an intermediate CA"
            );
            return Ok(authority::delegate_for(
                &self.ca,
                &name,
                &self.out,
                Lifetime::Long,
            )?);
        }
        let role = match self.role {
            RoleKind::Lead => Role::Lead { name },
            RoleKind::Relay => Role::Relay { name },
            RoleKind::User => Role::User {
                access: (self.access.or((name == "admin").then_some(Access::Admin))).with_context(|| {
                    format!("--access is missing: give user {name} viewer, deployer/NAMESPACE, operator/CLUSTER or admin")
                })?,
                name,
            },
            RoleKind::Agent => Role::Agent {
                cluster: self.cluster.unwrap_or(name),
            },
            RoleKind::Node => Role::Node {
                cluster: self.cluster.context(
                    "--cluster is missing: a node's certificate needs its cluster's name",
                )?,
                node: name,
            },
        };
        let lifetime = Lifetime::by_hand(&role);
        Ok(authority::issue_for(&self.ca, role, &self.out, lifetime)?)
    }
}

/// Renews certificates.
#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// The CA directory that `weft init` created.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Folders that `weft cert issue` made. Their tls.crt, tls.key and ca.crt are replaced; running processes reload them
    /// within seconds.
    #[arg(required = true, value_name = "DIR")]
    folders: Vec<PathBuf>,
    /// Make a user's last ten years, like a daemon's, instead of one; later renewals keep that. For folders on a host that has the CA's key.
    #[arg(long)]
    long_lived: bool,
    #[command(flatten)]
    output: Output,
}

impl Renew {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (format, mut items) = (self.output.format, Vec::new());
        let outcome = self.folders.iter().try_for_each(|folder| {
            let role = rotation::holder(&self.ca, folder)?.role;
            let identity = match self.long_lived || Lifetime::by_hand(&role) == Lifetime::Long {
                true => rotation::renew_for(&self.ca, folder, Lifetime::Long),
                false => rotation::renew(&self.ca, folder),
            };
            let identity = identity?.to_string();
            let dir = folder.display().to_string();
            if format.is_text() {
                println!("renewed the certificate of {identity} in {dir}");
            }
            items.push(json!({ "identity": identity, "dir": dir }));
            Ok(())
        });
        // Certificates renewed before a failure are reported too.
        if !format.is_text() {
            format.print(&json!({ "items": items }), "")?;
        }
        outcome
    }
}

/// Rotates the mesh's certificate authority without downtime.
#[derive(Debug, Subcommand)]
pub(crate) enum Authority {
    /// Step 1: creates the new CA and adds it to ca.crt.
    Prepare(Folder),
    /// Step 2: signs with the new CA from now on, and deletes the old CA's key.
    Switch(Folder),
    /// Step 3: removes the old CA from ca.crt.
    Retire(Folder),
}

/// The authority's location.
#[derive(Debug, Args)]
pub(crate) struct Folder {
    /// The CA directory that `weft init` created.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl Authority {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (step, folder, next): (fn(&Path) -> _, _, _) = match self {
            Self::Prepare(folder) => (
                rotation::prepare,
                folder,
                "copy it to the credentials directory of every lead, agent, node, relay and user, then: weft cert rotate-ca switch",
            ),
            Self::Switch(folder) => (
                rotation::switch,
                folder,
                "renew every certificate (weft cert renew), then: weft cert rotate-ca retire",
            ),
            Self::Retire(folder) => (
                rotation::retire,
                folder,
                "copy it to the credentials directory of every lead, agent, node, relay and user",
            ),
        };
        step(&folder.ca)?;
        let file = folder.ca.join("ca.crt").display().to_string();
        let text = format!("updated {file}: {next}");
        folder
            .output
            .format
            .print(&json!({ "file": file, "next": next }), &text)
    }
}
