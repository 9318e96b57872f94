//! A mover's end of its call with the leader.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::{Condvar, Mutex, MutexGuard, PoisonError, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use control_model::mover::{CONTROL_PORT, MoverPhase, MoverStatus};
use weft_volume::Progress;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Control {
    state: Mutex<State>,
    changed: Condvar,
    pub(super) progress: Progress,
}

#[derive(Debug, Default)]
struct State {
    status: MoverStatus,
    is_final: bool,
}

impl Control {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn report(&self, phase: MoverPhase, message: String) {
        self.progress.checked_bytes.store(0, Relaxed);
        self.state().status = MoverStatus { phase, message };
        self.changed.notify_all();
    }

    /// True as soon as the leader has ordered the final pass.
    pub(super) fn await_final(&self, timeout: Duration) -> bool {
        self.changed
            .wait_timeout_while(self.state(), timeout, |it| !it.is_final)
            .is_ok_and(|it| it.0.is_final)
    }

    pub(super) fn serve(&self) -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, CONTROL_PORT))?;
        thread::scope(|scope| {
            loop {
                let (output, _) = listener.accept()?;
                let mut input = output.try_clone()?;
                scope.spawn(move || self.write_statuses(output));
                scope.spawn(move || {
                    if input.read_exact(&mut [0]).is_ok() {
                        self.state().is_final = true;
                        self.changed.notify_all();
                    }
                });
            }
        })
    }

    fn write_statuses(&self, mut output: TcpStream) -> io::Result<()> {
        output.set_nodelay(true)?;
        loop {
            let mut status = self.state().status.clone();
            let [checked, total] = [&self.progress.checked_bytes, &self.progress.total_bytes]
                .map(|it| it.load(Relaxed) >> 20);
            if status.phase == MoverPhase::Copying && checked > 0 {
                status.message += &format!(": {checked} of {} MiB", total.max(checked));
            }
            output.write_all((serde_json::to_string(&status)? + "\n").as_bytes())?;
            drop(
                self.changed
                    .wait_timeout_while(self.state(), STATUS_INTERVAL, |it| {
                        it.status.phase == status.phase
                    }),
            );
        }
    }
}

/// `weft mover-status` connects its standard input and output to the mover of its pod, until either ends.
///
/// # Errors
/// If no mover listens.
pub fn relay_mover_status() -> io::Result<()> {
    let mut statuses = TcpStream::connect((Ipv4Addr::LOCALHOST, CONTROL_PORT))?;
    let mut orders = statuses.try_clone()?;
    thread::spawn(move || {
        for line in io::stdin().lines() {
            writeln!(orders, "{}", line?)?;
        }
        orders.shutdown(Shutdown::Both)
    });
    let mut lines = BufReader::new(&mut statuses).lines();
    lines.try_for_each(|line| writeln!(io::stdout(), "{}", line?))
}
