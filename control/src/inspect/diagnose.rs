//! `weft diagnose`: checks a mesh from one place, through the control API alone.
//!
//! ```text
//!  gather --> Snapshot --> checks (pure) --> Report --> print, or JSON
//!                 '------------------------------'---> bundle
//! ```
//!
//! It only reads, and a viewer's credentials are enough.

mod bundle;
mod gather;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use clap::Args;
use weft_explain::{
    diagnose::{
        checks, failure, print,
        report::{self, Verdict},
        snapshot,
    },
    show::units::counted,
};

use self::bundle::Workloads;
use super::select::Select;
use crate::{client::runtime, daemon::duration, user::Common};

/// Checks the whole mesh and says what to do about each fault.
#[derive(Debug, Args)]
pub(crate) struct Diagnose {
    /// Also write a tar archive for a bug report: the findings and the mesh's state, without keys, secrets or goal files.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// The time limit of each request.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    select: Select,
    #[command(flatten)]
    common: Common,
}

impl Diagnose {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (leads, runtime) = (&self.common.leads, runtime()?);
        let auth = leads.proof();
        let selector = self.select.selector.as_ref();
        let is_brief = self.common.output.is_text()
            && !self.select.all
            && selector.is_none()
            && self.bundle.is_none();
        let options = (self.timeout, selector, is_brief);
        let (snapshot, client) = runtime.block_on(gather::snapshot(leads, &auth, options));
        let report = checks::run(&snapshot, selector);
        self.common.write(&report, |it| match self.select.all {
            true => print::whole_text(it),
            false => print::text(it, &snapshot.folding()),
        })?;
        if let Some(path) = &self.bundle {
            let workloads = client.map(|client| runtime.block_on(Workloads::gather(&client)));
            bundle::write(path, &report, &snapshot, workloads)
                .with_context(|| format!("failed to write --bundle {}", path.display()))?;
            eprintln!("wrote the diagnostic bundle to {}", path.display());
        }
        let faults = report.count(Verdict::Fault);
        ensure!(
            faults == 0,
            "weft diagnose found {}",
            counted(faults, "fault")
        );
        Ok(())
    }
}
