//! Stories of an operator on a lab: other people's software, and the promises that Weft makes about data and updates.
//!
//! `servers`, `console`, `bad-day`, `console-fleet`, `projects`, `measured`, `stress`, `healthy`, `forwarders` and those of `data.rs` each have a lab to themselves, and `imports`, `hosts` and `images` follow each other in one with a registry.
//! The others share a third, and overlap wherever they do not fail the same cluster:
//!
//! ```text
//!  all clusters up     postgres: crash loop, bad update     trust: all its cases at once
//!  the cloud is away   postgres: drain, host off            etcd, in the fog and at the edge
//!  one after another   outages
//! ```

pub(crate) mod app;
mod busy;
mod catalog;
mod changes;
mod client;
mod console;
pub(crate) mod data;
mod ending;
mod etcd;
pub(crate) mod footprint;
mod forwarders;
mod healthy;
mod hosts;
mod image_lab;
mod imports;
mod journal;
mod kills;
mod ledger;
mod measured;
mod outages;
mod postgres;
mod projects;
mod reaching;
mod servers;
mod stage;
mod stress;
mod trust;
mod users;
mod writes;

use std::{thread, time::Duration};

use anyhow::Result;
use clap::{Args, ValueEnum};

use self::{
    catalog::{POSTGRES, Packaging},
    postgres::Bank,
    stage::Stage,
};
use crate::{
    build,
    demo::{self, DemoArgs, mesh::Mesh, report::Report},
    host, mixed,
};

/// Startup timeout for the servers, on two processors shared with Weft.
const START: Duration = Duration::from_secs(180);
/// The leads' default lease. With the lab's 3 s, a stall while two JVMs start can count as a lost cluster.
const LAB: [&str; 2] = ["--lease", "10"];

#[derive(Debug, Args)]
pub(crate) struct SoftwareArgs {
    /// Runs only these stories.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<Story>,
    /// Runs the programs of an older version, to see which claims fail there.
    #[arg(long, value_name = "COMMIT", conflicts_with = "binaries")]
    base: Option<String>,
    #[command(flatten)]
    lab: DemoArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Story {
    /// nginx, Tomcat, redis and PostgreSQL are updated, moved, scaled and killed under load.
    Servers,
    /// nginx, redis and PostgreSQL go through the story of `servers` as images, pulled with a password, on clusters of several hosts.
    Images,
    /// Published ports, egress, digests, a drained host, and a dead one while no lead answers.
    Hosts,
    /// Compose, Kubernetes, Oakestra, QONNECT and CODECO files run unchanged, also after a move.
    Imports,
    /// Compose projects with folders, shared volumes, a device and a build keep their data through an edit, an update and a reboot.
    Projects,
    /// In headless Chromium, a Compose file is deployed, watched and moved, and the leader is lost.
    Console,
    /// Five faults are planted, and the console leads to each.
    BadDay,
    /// In the console, a fleet of three shops is edited, undone, cut off and deleted, also by a viewer and a deployer.
    ConsoleFleet,
    /// Volumes, updates, jobs, spreading, names and latency limits behave as the manual says.
    Trust,
    /// PostgreSQL on a volume of its own keeps every row through a crash loop, a bad update, a drain and a reboot.
    Postgres,
    /// Three members of etcd keep their quorum and every write through a restart.
    Etcd,
    /// The cases of `trust` that drain a cluster or switch one off.
    Outages,
    /// Bookinfo and a redis client move by their measured traffic; a service scales up and down.
    Measured,
    /// gRPC, MQTT and PostgreSQL clients cause no ejection in ten minutes, and recover from a lost cluster.
    Stress,
    /// Long queries and polls, quiet sockets, paused uploads, one-way streams and idle pools work by VIP as they do directly.
    Healthy,
    /// Databases and devices outside the mesh work through a forwarder as they do directly.
    Forwarders,
    /// A shared volume is drained off its host, backed up and restored.
    Data,
    /// PostgreSQL of 2 GB moves between hosts under pgbench.
    Moves,
    /// Every stage of a move meets kills, a lost leader, a cut and a full disk.
    Interruptions,
    /// Ten backups of PostgreSQL under load restore from S3.
    Backups,
}

impl SoftwareArgs {
    fn has(&self, story: Story) -> bool {
        self.only.is_empty() || self.only.contains(&story)
    }
}

/// Installs the software, builds Weft as the tests do, and runs the one on the other.
pub(crate) fn run(args: &SoftwareArgs) -> Result<()> {
    host::check(host::Needs::NETFILTER)?;
    host::check(host::Needs::SOFTWARE)?;
    let binaries = match (&args.lab.binaries, &args.base) {
        (Some(dir), _) => dir.clone(),
        (None, Some(base)) => mixed::older(&mixed::base(Some(base))?)?,
        (None, None) => build::debug()?,
    };
    let mut result = Ok(());
    if args.has(Story::Servers) {
        host::provide(host::Needs::TOMCAT)?;
        let steps = |mesh: &Mesh, report: &Report| servers::show(mesh, report, Packaging::Programs);
        result = demo::in_a_lab(&args.lab, &binaries, &LAB, steps);
    }
    if args.has(Story::Images) || args.has(Story::Hosts) || args.has(Story::Imports) {
        result = result.and(image_lab::run(&args.lab, &binaries, |stage, registry| {
            if args.has(Story::Imports) {
                image_lab::serve_openly(stage.mesh, registry)?;
                stage.unless_failed("imports", imports::show(stage));
            }
            if args.has(Story::Hosts) {
                stage.unless_failed("hosts", hosts::show(stage, registry));
            }
            if args.has(Story::Images) {
                servers::show(stage.mesh, stage.report, Packaging::Images)?;
            }
            Ok(())
        }));
    }
    if args.has(Story::Projects) {
        result = result.and(image_lab::run(&args.lab, &binaries, projects::show));
    }
    if args.has(Story::BadDay) {
        host::provide(host::Needs::VOLUMES)?;
    }
    for (story, script) in [(Story::Console, "test"), (Story::BadDay, "bad-day")] {
        if args.has(story) {
            result = result.and(image_lab::run(&args.lab, &binaries, |stage, registry| {
                console::show(stage, registry, script)
            }));
        }
    }
    if args.has(Story::ConsoleFleet) {
        result = result.and(console::fleet(&args.lab, &binaries));
    }
    if args.has(Story::Measured) {
        result = result.and(demo::in_a_lab(
            &args.lab,
            &binaries,
            &LAB,
            |mesh, report| {
                mesh.round_trips_measured(START)?;
                Stage { mesh, report }.together(measured::CASES);
                Ok(())
            },
        ));
    }
    if args.has(Story::Stress) {
        host::provide(host::Needs::MQTT)?;
        let steps = |mesh: &Mesh, report: &Report| stress::show(Stage { mesh, report });
        result = result.and(demo::in_a_lab(&args.lab, &binaries, &LAB, steps));
    }
    if args.has(Story::Healthy) {
        result = result.and(healthy::run(&args.lab, &binaries));
    }
    if args.has(Story::Forwarders) {
        result = result.and(forwarders::run(&args.lab, &binaries));
    }
    for story in [
        Story::Data,
        Story::Moves,
        Story::Interruptions,
        Story::Backups,
    ]
    .into_iter()
    .filter(|it| args.has(*it))
    {
        result = result.and(data::in_a_lab(
            &args.lab,
            &binaries,
            |stage, bank| match story {
                Story::Moves => data::tour(stage, bank),
                Story::Interruptions => data::interruptions::show(stage),
                Story::Backups => data::backups::show(stage, bank),
                _ => data::short(stage),
            },
        ));
    }
    let sharing = [Story::Trust, Story::Postgres, Story::Etcd, Story::Outages];
    if sharing.into_iter().any(|story| args.has(story)) {
        let steps = |mesh: &Mesh, report: &Report| share_a_lab(Stage { mesh, report }, args);
        result = result.and(demo::in_a_lab(&args.lab, &binaries, &LAB, steps));
    }
    result
}

fn share_a_lab(stage: Stage<'_>, args: &SoftwareArgs) -> Result<()> {
    stage.mesh.round_trips_measured(START)?;
    users::admit(stage.mesh, &[POSTGRES.service, etcd::SERVICE])?;
    stage.mesh.settled(START)?;
    stage.report.step("all clusters are up");
    let bank = thread::scope(|scope| {
        if args.has(Story::Trust) {
            scope.spawn(|| stage.together(trust::CASES));
        }
        let bank = args.has(Story::Postgres).then(|| Bank::open(stage));
        let mut bank = stage.unless_failed("postgres", bank?)?;
        bank.own_faults();
        Some(bank)
    });
    thread::scope(|scope| {
        if args.has(Story::Etcd) {
            scope.spawn(|| stage.unless_failed("etcd", etcd::show(stage)));
        }
        if let Some(bank) = bank {
            stage
                .report
                .step("the database's cluster is drained, and then switched off");
            stage.unless_failed("postgres", bank.cluster_faults());
        }
    });
    if args.has(Story::Outages) {
        outages::show(stage)?;
    }
    Ok(())
}
