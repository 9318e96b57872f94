//! Reloads the cluster's facts from the configuration file, because prices and carbon intensity vary over the day. All
//! other settings need a restart.

use std::{path::PathBuf, time::Duration};

use control_core::report::ClusterFacts;
use tokio::{sync::watch, time::sleep};

use crate::{
    config::{self, Config},
    lead::chain,
};

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The configuration file of a running agent.
#[derive(Debug)]
pub(crate) struct FactsFile {
    pub(crate) path: PathBuf,
    /// The cluster that the file must name.
    pub(crate) cluster: String,
    /// The last valid facts.
    pub(crate) facts: watch::Sender<ClusterFacts>,
}

impl FactsFile {
    /// Reloads the facts whenever the file changes, until dropped.
    pub(crate) async fn follow(self) {
        let (mut seen, mut judged) = (None, None);
        loop {
            sleep(POLL_INTERVAL).await;
            let text = config::read(&self.path).map_err(|error| error.to_string());
            // Require two equal reads, to skip a file that is still being written.
            if seen.as_ref() == Some(&text) && judged.as_ref() != Some(&text) {
                match text.clone().and_then(|text| self.parse(&text)) {
                    Ok(facts) => self.take(facts),
                    Err(reason) => {
                        tracing::warn!(
                            file = %self.path.display(),
                            reason,
                            "the facts of the cluster stay as they are"
                        );
                    }
                }
                judged = Some(text.clone());
            }
            seen = Some(text);
        }
    }

    fn parse(&self, text: &str) -> Result<ClusterFacts, String> {
        let config = Config::parse(text, &self.path).map_err(|error| chain(&error))?;
        if config.cluster != self.cluster {
            return Err(format!(
                "cluster: {:?} is not {:?}, which this agent is of",
                config.cluster, self.cluster
            ));
        }
        Ok(config.facts)
    }

    fn take(&self, mut facts: ClusterFacts) {
        // Address allocation depends on the prefixes, so they are not reloaded.
        facts.prefixes.clone_from(&self.facts.borrow().prefixes);
        let is_new = self.facts.send_if_modified(|known| {
            let is_new = *known != facts;
            known.clone_from(&facts);
            is_new
        });
        if is_new {
            tracing::info!(?facts, "the facts of the cluster are others now");
        }
    }
}
