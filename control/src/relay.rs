//! `weft relay`.

#[derive(Debug, clap::Args)]
pub(crate) struct Relay {}

impl Relay {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        Ok(())
    }
}
