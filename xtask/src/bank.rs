//! `tests/volumes/bank.yaml`, driven through the CLI of a lab or of Kubernetes clusters.

use std::fs;

use anyhow::{Context, Result};

use crate::{build, demo::report::Report};

pub(crate) const DB: &str = "shop/bank/db/0";
/// pgbench's scale for 2 GB.
pub(crate) const LARGE: u32 = 135;

pub(crate) struct Bank<'a> {
    /// Runs `weft` with a line of arguments and an input, and returns its output.
    pub(crate) weft: &'a dyn Fn(&str, &str) -> Result<String>,
    pub(crate) image: String,
    /// The cluster of the clients.
    pub(crate) teller: &'a str,
}

impl Bank<'_> {
    pub(crate) fn run(&self, line: &str) -> Result<String> {
        (self.weft)(line, "")
    }

    /// `fields` are more lines of the database's service.
    pub(crate) fn apply(&self, fields: &str) -> Result<()> {
        let goal = fs::read_to_string(build::root().join("tests/volumes/bank.yaml"))?;
        let goal = goal
            .replace("IMAGE", &self.image)
            .replace("TELLER", self.teller)
            .replace("FIELDS", &fields.replace('\n', "\n      "));
        (self.weft)("apply -f - --wait --no-trial", &goal).map(drop)
    }

    /// Starts the database in `home`, and its clients in a mode of the teller's script.
    pub(crate) fn open(&self, home: &str, scale: u32, mode: &str) -> Result<()> {
        self.apply(&format!("constraints: {{ cluster: [{home}] }}"))?;
        self.apply("")?;
        self.tell(&format!("open {scale} {mode}")).map(drop)
    }

    pub(crate) fn tell(&self, verb: &str) -> Result<String> {
        Ok(self
            .run(&format!("exec shop/bank/teller -- sh /teller.sh {verb}"))?
            .trim()
            .to_owned())
    }

    /// Returns the summary of the copy.
    pub(crate) fn migrate(&self, to: &str) -> Result<String> {
        self.run(&format!(
            "migrate {DB} --to {to} --wait --no-trial --timeout 10m"
        ))?;
        let listed = self.run("get migrations -o json")?;
        let summary = listed.split('"').find(|it| it.starts_with("copied "));
        summary
            .map(str::to_owned)
            .with_context(|| format!("it has copied nothing: {listed}"))
    }

    pub(crate) fn tour(&self, report: &Report, stops: &[&str]) {
        for to in stops {
            report.check(&format!("PostgreSQL moves to {to} under pgbench, loses no commit and refuses no connection"), || {
                Ok(format!("{}; paused {} ms; {}", self.migrate(to)?, self.tell("pause")?, self.tell("audit")?))
            });
        }
        report.check("pg_amcheck is clean, and the balances agree", || {
            self.tell("amcheck")
        });
    }
}
