//! PostgreSQL on a volume of its own, from `examples/postgres.yaml`, keeps every row through four faults. Other clusters
//! have room for it all the time, and it must never start there.

use std::{
    fs::File,
    io::Write,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    app::App,
    catalog::POSTGRES,
    kills::main_process,
    ledger::{Dialect, Ledger},
    stage::{Stage, eventually, until},
};

const DB: &str = "postgres";
/// The cheapest cluster.
const HOME: &str = "cloud";
/// Longer than the 28 s after which the leads place a crashing single writer without a volume elsewhere.
const CRASH_LOOP: Duration = Duration::from_secs(35);
const POWER_CUT: Duration = Duration::from_secs(60);

/// The writer makes its table, so that it goes on in a database that came up empty and the audit shows the loss.
const ROWS: Dialect = Dialect {
    name: "postgres",
    service: POSTGRES.service,
    write: r#"PGCONNECT_TIMEOUT=3 timeout 10 psql -h "$2" -U postgres -c \
        "SET client_min_messages = error; CREATE TABLE IF NOT EXISTS ledger (number int); INSERT INTO ledger VALUES ($number)""#,
    read: r#"timeout 20 psql -h "$2" -U postgres -At -c "SELECT number FROM ledger""#,
};

/// The database, under writes.
#[derive(Debug)]
pub(super) struct Bank<'a> {
    stage: Stage<'a>,
    ledger: Ledger<'a>,
    app: App<'a>,
}

impl<'a> Bank<'a> {
    pub(super) fn open(stage: Stage<'a>) -> Result<Self> {
        let mut app = App::example(stage.mesh, "bank", "postgres")?;
        app.change("spec:\n", "spec:\n  weights: { cost: 1 }\n")?;
        // With a probe, the leads would wait `startupSeconds` for an unready instance, far longer than the crash loop.
        app.change(" readiness: ", " # readiness: ")?;
        app.apply()?;
        app.is_only_in(DB, HOME)?;
        let ledger = Ledger::start(stage.mesh, &ROWS)?;
        Ok(Self { stage, ledger, app })
    }

    /// The faults that leave other applications alone.
    pub(super) fn own_faults(&mut self) {
        let stage = self.stage;
        stage.claim(
            "postgres: in a crash loop of 35 s it stays beside its data",
            || self.crash_loop(),
        );
        self.audit("the crash loop");
        stage.claim(
            "postgres: apply --wait fails for a mistyped setting",
            || {
                self.app.change("max_connections=", "max_conections=")?;
                self.app
                    .change("startupSeconds: 300", "startupSeconds: 15")?;
                self.app.try_apply()?.failed()
            },
        );
        self.audit("the bad update");
        stage.claim("postgres: the history shows the failed update", || {
            eventually("the roll-back", || self.app.has_failed_revision(DB))
        });
    }

    /// The faults of its cluster.
    pub(super) fn cluster_faults(self) -> Result<()> {
        self.drain()?;
        let stage = self.stage;
        stage.switch_off(HOME)?;
        let end = Instant::now() + POWER_CUT;
        stage.claim(
            "postgres: while its host is off for a minute it is not ready, and starts nowhere else",
            || {
                eventually("its cluster counts as lost", || self.app.is_not_ready(DB))?;
                ensure!(Instant::now() < end, "it was shown as ready all the time");
                self.is_away_until(end)
            },
        );
        stage.switch_on(HOME)?;
        self.audit("the power cut");
        stage.all_up()
    }

    /// Breaks a settings file in the volume, kills the server, and repairs the file later.
    fn crash_loop(&self) -> Result<()> {
        let pid = main_process(&self.stage.mesh.processes()?, &POSTGRES)?;
        let path = format!("/proc/{pid}/root/var/lib/postgresql/data/postgresql.auto.conf");
        let settings = File::options().append(true).open(&path);
        let mut settings = settings.with_context(|| format!("failed to open {path}"))?;
        let intact = settings.metadata()?.len();
        writeln!(settings, "no_such_setting = on")?;
        kill(Pid::from_raw(pid), Signal::SIGKILL)?;
        let end = Instant::now() + CRASH_LOOP;
        let crashed = eventually("it is down", || self.app.is_not_ready(DB));
        let stayed = crashed.and_then(|_| self.is_away_until(end));
        settings.set_len(intact)?;
        stayed
    }

    fn is_away_until(&self, end: Instant) -> Result<()> {
        until(end, || {
            self.app.is_only_in(DB, HOME)?;
            self.app.is_not_ready(DB)
        })
    }

    fn drain(&self) -> Result<()> {
        let (stage, mesh) = (self.stage, self.stage.mesh);
        stage.claim("postgres: a drain names it and --abandon-data", || {
            let drained = mesh.attempt(&["cluster", "drain", HOME])?.succeeded()?;
            drained.says(POSTGRES.service)?.says("--abandon-data")
        });
        stage.claim("postgres: drain --wait fails, because it stays", || {
            let drained = mesh.attempt(&["cluster", "drain", HOME, "--wait", "5s"])?;
            drained.failed()?.says(POSTGRES.service)
        });
        self.audit("the drain");
        mesh.cli(&["cluster", "undrain", HOME]).map(drop)
    }

    fn audit(&self, fault: &str) {
        let claim = format!("postgres: after {fault} it serves in its cluster, with every row");
        self.stage.report.check(&claim, || {
            let rows = self.ledger.audit()?;
            self.app.is_only_in(DB, HOME).map(|()| rows)
        });
    }
}
