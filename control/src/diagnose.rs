//! `weft diagnose`.

#[derive(Debug, clap::Args)]
pub(crate) struct Diagnose {}

impl Diagnose {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        Ok(())
    }
}
