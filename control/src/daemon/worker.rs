//! `weft worker`: runs the instances of an additional host for its cluster's agent.

use anyhow::Context;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use weft_agent::worker::WorkerArgs;

use crate::daemon::end_on_signal;

pub(crate) fn run(args: WorkerArgs) -> anyhow::Result<()> {
    netmanager_api::beat::align();
    // One thread keeps an idle worker small. The driver supervises instances on threads of its own.
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("failed to start the async runtime")?;
    runtime.block_on(async {
        let shutdown = CancellationToken::new();
        end_on_signal(shutdown.clone())?;
        Ok(weft_agent::worker::run(args, shutdown).await?)
    })
}
