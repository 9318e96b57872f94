//! `weft init`, `weft cert issue`, `weft cert renew` and `weft cert rotate-ca`.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand, ValueEnum};
use ipnet::{Ipv4Net, Ipv6Net};
use netmanager_api::identity::{Access, Role};
use weft_lead::authority::{self, DEFAULT_PREFIX4, MeshOptions, rotation};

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
}

/// The address space of a new mesh.
#[derive(Debug, Args)]
pub(crate) struct Prefixes {
    /// The mesh's IPv4 space, /12 to /16.
    #[arg(long, value_name = "PREFIX", default_value_t = DEFAULT_PREFIX4)]
    prefix4: Ipv4Net,
    /// The mesh has no IPv4.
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
        let wish = self.prefixes.of_mesh(self.mesh);
        let mesh = authority::init(&self.dir, &wish)?;
        let prefix4 = mesh.prefix4.map(|prefix| format!(" and {prefix}"));
        let dir = self.dir.display();
        println!(
            "mesh {} has {}{}; its authority and mesh.json are in {dir} (keep {dir}/ca.key safe)",
            mesh.name,
            mesh.prefix6,
            prefix4.unwrap_or_default(),
        );
        Ok(())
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

/// Issues a certificate.
#[derive(Debug, Args)]
pub(crate) struct Cert {
    /// The folder that `weft init` made.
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
    /// A user's access: viewer, deployer/NAMESPACE[/NAMESPACE...] or admin.
    #[arg(long, value_name = "ACCESS", default_value_t = Access::Admin)]
    access: Access,
    /// Also write issuer.crt and issuer.key, with which a lead signs certificates for clusters that join by token. The
    /// lead's own certificate is issued if it is missing.
    #[arg(long)]
    issuer: bool,
    /// The output directory for tls.crt, tls.key and ca.crt.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

impl Cert {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let name = self.name;
        if self.issuer {
            ensure!(
                self.role == RoleKind::Lead,
                "--issuer is for --role lead: only leads sign for the authority"
            );
            let identity = authority::delegate(&self.ca, &name, &self.out)?;
            println!(
                "{identity} is in {}, and signs certificates of agents",
                self.out.display()
            );
            return Ok(());
        }
        let role = match self.role {
            RoleKind::Lead => Role::Lead { name },
            RoleKind::Relay => Role::Relay { name },
            RoleKind::User => Role::User {
                name,
                access: self.access,
            },
            RoleKind::Agent => Role::Agent {
                cluster: self.cluster.unwrap_or(name),
            },
            RoleKind::Node => Role::Node {
                cluster: self.cluster.context("--cluster is missing")?,
                node: name,
            },
        };
        let identity = authority::issue(&self.ca, role, &self.out)?;
        println!("{identity} is in {}", self.out.display());
        Ok(())
    }
}

/// Renews certificates.
#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// The folder that `weft init` made.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Folders that `weft cert issue` made. Their tls.crt, tls.key and ca.crt are replaced; running processes reload them
    /// within seconds.
    #[arg(required = true, value_name = "DIR")]
    folders: Vec<PathBuf>,
}

impl Renew {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        for folder in &self.folders {
            let identity = rotation::renew(&self.ca, folder)?;
            println!("{identity} in {} is new", folder.display());
        }
        Ok(())
    }
}

/// Rotates the mesh's certificate authority without downtime.
#[derive(Debug, Subcommand)]
pub(crate) enum Authority {
    /// Creates the next authority and adds it to the trusted ones.
    Prepare(Folder),
    /// Lets the next authority sign, and deletes the old one's key.
    Switch(Folder),
    /// Stops trusting the old authority.
    Retire(Folder),
}

/// The authority's location.
#[derive(Debug, Args)]
pub(crate) struct Folder {
    /// The folder that `weft init` made.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
}

impl Authority {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (step, folder, next): (fn(&Path) -> _, _, _) = match self {
            Self::Prepare(folder) => (
                rotation::prepare,
                folder,
                "copy it to every folder of a lead, agent, node, relay and user, then: weft cert rotate-ca switch",
            ),
            Self::Switch(folder) => (
                rotation::switch,
                folder,
                "every certificate is to be issued anew (weft cert renew), then: weft cert rotate-ca retire",
            ),
            Self::Retire(folder) => (
                rotation::retire,
                folder,
                "copy it to every folder of a lead, agent, node, relay and user",
            ),
        };
        step(&folder.ca)?;
        println!("{} is new: {next}", folder.ca.join("ca.crt").display());
        Ok(())
    }
}
