//! Generated users: a seed draws a mesh, a few features and a story of `weft` commands and faults.
//!
//! ```text
//!  seed --generate--> story --session--> commands --> the leads' API       faults --> machines
//!                       ^        '--> oracles: exit codes, advice, the settled mesh, and at every turn data, traffic, starts and secrets
//!                       '--shrink-- a violation
//! ```
//!
//! The oracles read the API, the agents' orders, the nodes' tables, the processes and their files. Only the faults and the movers
//! read the leads' state. docs/testing.md lists the exceptions that each oracle makes.

mod advice;
mod command;
mod coverage;
mod data;
mod faults;
mod fields;
mod fleets;
pub(crate) mod generate;
mod guards;
pub(crate) mod liar;
mod mesh;
mod movers;
mod promises;
mod reads;
pub(crate) mod rollouts;
mod secrets;
mod session;
mod settle;
pub(crate) mod shrink;
mod starts;
pub(crate) mod story;
mod traffic;
mod waits;

use self::{mesh::Mesh, session::Session, story::Story};
use crate::{run::Report, trace::Trace};

/// A violation, as `ORACLE: TEXT`. Shrinking keeps the oracle.
type Checked<T = ()> = Result<T, String>;

/// Runs a story; the calling thread must have run nothing random yet.
pub(crate) fn run(story: &Story, trace: &Trace) -> Report {
    let mut session = Session::new(Mesh::new(story, trace.clone()));
    let played = match liar::has_liar(story) {
        true => liar::play(&mut session.mesh, story),
        false if rollouts::is_of_fleets(story) => rollouts::play(&mut session.mesh, story),
        false => session.play(story),
    };
    let broken = played.err().map(|it| it.replace('\n', " "));
    let mesh = &session.mesh;
    if let Some(broken) = &broken {
        mesh.note(format_args!("broken: {broken}"));
    }
    Report {
        hash: trace.hash(),
        broken,
        answered: session.answered,
        takeovers: mesh.faults.terms.len() as u64,
        transfers: mesh.movers.committed.len() as u64,
        withheld: mesh.secrets.withheld,
        confined: session.confined,
        passes: mesh.rollouts.as_ref().map_or(0, |it| it.passes()),
        ..Report::default()
    }
}
