//! `weft mover`, the program of a transfer's instances on hosts and on Kubernetes. It runs until it is stopped.

mod control;
mod receive;
mod send;

use std::{
    env, fs, io,
    net::TcpStream,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
    thread,
    time::Duration,
};

use control_model::{
    mover::{Mover, MoverPhase, ORDER_FILE, RestoreContext, Role, VOLUMES_DIR},
    volume::VolumeId,
};
use nix::sys::signal::{SigSet, Signal};
use rustix::net::sockopt;
use weft_atomic_file::{AtomicFile, Fsync};
use weft_volume::Channel;

use self::control::Control;
pub use self::control::relay_mover_status;
use crate::{
    backup::{self, host_network, restic::Restic},
    storage::volumes::{RESTORED, make_roots, roots},
};

/// The silence after which a connection counts as broken. Either end may hash or sync for longer, so only TCP can tell.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// # Errors
/// If it has no order, or cannot open its ports.
pub fn move_volumes() -> io::Result<()> {
    let mover: Mover = serde_json::from_slice(&fs::read(ORDER_FILE)?)?;
    // The first process of a container has no default handlers.
    let stop = SigSet::from(Signal::SIGTERM);
    stop.thread_block()?;
    thread::spawn(move || std::process::exit(stop.wait().is_err().into()));
    let (dir, volumes) = (
        Path::new(VOLUMES_DIR),
        Vec::from_iter(mover.volumes.iter().map(|it| it.id.clone())),
    );
    if mover.role == Role::Receive {
        return receive::serve(&mover, &make_roots(dir, &volumes)?);
    }
    let control = Arc::new(Control::default());
    let reporting = control.clone();
    thread::spawn(move || {
        let outcome = match &mover.role {
            Role::Restore {
                repository,
                snapshot,
                context,
            } => {
                let context = context.clone().unwrap_or_default();
                restore(&mover, (repository, snapshot, &context), &volumes, &control)
            }
            _ => send::run(&mover, &roots(dir, &volumes), &control).map_err(io::Error::other),
        };
        match outcome {
            Ok(summary) => control.report(MoverPhase::Finished, summary),
            Err(error) => control.report(
                MoverPhase::Failed,
                error.to_string().replace(&format!("{VOLUMES_DIR}/"), ""),
            ),
        }
    });
    reporting.serve()
}

fn restore(
    mover: &Mover,
    (repository, snapshot, context): (&str, &str, &RestoreContext),
    volumes: &[VolumeId],
    control: &Control,
) -> io::Result<String> {
    // A restart must not empty a copy that the leads may be committing.
    let (done, never) = (
        &Path::new(VOLUMES_DIR).join(RESTORED),
        AtomicBool::new(false),
    );
    let backup = fs::read_to_string(done).or_else(|_| {
        host_network::enter_from_mover().map_err(|error| {
            io::Error::other(format!("failed to enter the host's network: {error}"))
        })?;
        let restic = Restic::new(
            repository,
            &mover.secret,
            (Path::new(VOLUMES_DIR), Path::new("/tmp/restic")),
            &never,
        )?;
        let backup = backup::restore::restore(&restic, (snapshot, context), volumes, |it| {
            control.report(MoverPhase::Copying, format!("restoring {it}"))
        })?;
        AtomicFile::new(done, Fsync::All)
            .write(backup.as_bytes())
            .map(|()| backup)
    })?;
    control.report(MoverPhase::CaughtUp, format!("fetched {backup}"));
    while !control.await_final(CONNECTION_TIMEOUT) {}
    Ok(format!("restored {backup}"))
}

fn channel(stream: TcpStream, mover: &Mover) -> io::Result<Channel> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, CONNECTION_TIMEOUT / 6)?;
    sockopt::set_tcp_keepintvl(&stream, CONNECTION_TIMEOUT / 6)?;
    sockopt::set_tcp_user_timeout(&stream, CONNECTION_TIMEOUT.as_millis() as u32)?;
    Ok(Channel::new(stream, mover.secret.reveal()).limited(mover.limits.bandwidth_bps))
}

/// The traits of a host on which a database's files depend. A new C library may sort text in another order.
fn platform(mover: &Mover) -> String {
    let release = fs::read_to_string("/etc/os-release")
        .ok()
        .filter(|_| mover.uses_host)
        .unwrap_or_default();
    let fields = ["ID=", "VERSION_ID="]
        .into_iter()
        .filter_map(|key| release.lines().find_map(|it| it.strip_prefix(key)));
    let words = fields
        .map(|it| it.trim_matches('"'))
        .chain([env::consts::ARCH]);
    Vec::from_iter(words.filter(|_| !mover.limits.any_platform)).join(" ")
}
