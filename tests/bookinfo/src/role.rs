//! The command line, which selects this process's role.

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::{client, load, service};

/// A small book shop whose services call each other by semantic service IPs.
#[derive(Debug, Parser)]
#[command(name = "bookinfo")]
pub(crate) struct Bookinfo {
    #[command(subcommand)]
    role: Role,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// The page: calls details and one of reviews v1, v2, v3 in turn.
    Productpage(ServiceArgs),
    /// Facts about the book; calls nobody.
    Details(ServiceArgs),
    /// Reviews of the book; v2 and v3 call ratings.
    Reviews {
        /// The version to run.
        #[arg(long)]
        version: Version,
        #[command(flatten)]
        args: ServiceArgs,
    },
    /// Stars; calls nobody.
    Ratings(ServiceArgs),
    /// Does nothing until it is told to stop: a pod from which others are called.
    Idle,
    /// Requests pages and reports the instances that served them.
    Client(client::ClientArgs),
    /// Asks for pages at a fixed rate, whatever the answers.
    Load(load::LoadArgs),
}

/// Options common to all services.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServiceArgs {
    /// The port to listen on, IPv4 and IPv6, and the port of the services it calls.
    #[arg(long, default_value_t = 9080)]
    pub(crate) port: u16,
    /// The VIP policy used to call other services.
    #[arg(long, default_value = "balanced")]
    pub(crate) policy: String,
    /// The time that each answer takes, milliseconds.
    #[arg(long, default_value_t = 0)]
    pub(crate) delay_ms: u64,
    /// The timeout of its own calls, seconds.
    #[arg(long, default_value_t = 20)]
    pub(crate) within: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Version {
    V1,
    V2,
    V3,
}

impl Bookinfo {
    /// Plays the part until it is told to stop.
    pub(crate) fn run(self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("failed to start the runtime")?;
        runtime.block_on(async {
            match self.role {
                Role::Productpage(args) => {
                    let calls = service::Calls::Page;
                    service::serve("productpage", None, calls, args).await
                }
                Role::Details(args) => {
                    service::serve("details", None, service::Calls::Nobody, args).await
                }
                Role::Reviews { version, args } => {
                    let (name, calls) = match version {
                        Version::V1 => ("v1", service::Calls::Nobody),
                        Version::V2 => ("v2", service::Calls::Ratings),
                        Version::V3 => ("v3", service::Calls::Ratings),
                    };
                    service::serve("reviews", Some(name), calls, args).await
                }
                Role::Ratings(args) => {
                    service::serve("ratings", None, service::Calls::Nobody, args).await
                }
                Role::Idle => service::idle().await,
                Role::Client(args) => client::run(&args).await,
                Role::Load(args) => load::run(args).await,
            }
        })
    }
}
