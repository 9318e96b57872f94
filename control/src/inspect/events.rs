//! `weft events`.

use std::{thread::sleep, time::Duration};

use clap::Args;
use control_api::http::{List, MeshEvent};
use control_model::{name::Name, text::printable_json};

use super::select::Select;
use crate::{
    applications::subject::Subject,
    client::ApiRequest,
    daemon::duration,
    show::{self, Rows},
    terminal::{self, Pipe},
    user::{Common, Format},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Only this application or service, even if it was deleted.
    #[arg(value_name = "NAMESPACE/APPLICATION[/SERVICE]")]
    name: Option<Subject>,
    /// Only this namespace.
    #[arg(short, long, conflicts_with = "name")]
    namespace: Option<Name>,
    /// Only the events of this last period, such as 12h.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    since: Option<Duration>,
    /// Only warnings.
    #[arg(long)]
    warnings: bool,
    /// Go on to print new events; with -o json, one per line.
    #[arg(short, long)]
    watch: bool,
    /// Read the contacted lead's copy, which needs no leader.
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    select: Select,
    #[command(flatten)]
    common: Common,
}

impl Events {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut version = 0;
        let mut events = self.fetch(&mut version)?;
        if !self.watch {
            if !self.fold(&mut events.items) {
                return self.common.write(&events, show::list);
            }
            let note = "\nevents that are alike are folded into the last: --all lists each";
            return self.common.write(&events, |it| show::list(it) + note);
        }
        let (mut new, mut is_failing) = (events.items, false);
        loop {
            self.fold(&mut new);
            for event in new.drain(..) {
                if terminal::write(&format!("{}\n", self.line(&event)?))? == Pipe::Closed {
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL);
            match self.fetch(&mut version) {
                Ok(events) => (new, is_failing) = (events.items, false),
                Err(_) if is_failing => {}
                Err(error) => {
                    eprintln!("warning: {error:#}; retrying");
                    is_failing = true;
                }
            }
        }
    }

    /// Returns true if it has folded them.
    fn fold(&self, events: &mut Vec<MeshEvent>) -> bool {
        let is_text = self.common.output.is_text();
        let folding = is_text.then(|| self.select.folding(&self.common.leads, events.len()));
        let Some(folding) = folding.flatten() else {
            return false;
        };
        *events = folding.events(events).into_iter().rev().collect();
        true
    }

    fn line(&self, event: &MeshEvent) -> anyhow::Result<String> {
        let json = serde_json::to_string(event)?;
        Ok(match self.common.output {
            Format::Json => printable_json(&json).into_owned(),
            Format::Yaml => format!("---\n{}", terminal::yaml(event)?),
            Format::Table | Format::Wide => {
                let event: MeshEvent = terminal::for_display(json.as_bytes())?;
                terminal::fitted(event.row().join("  "))
            }
        })
    }

    /// The selected events with a version above `after`, which then passes the others too.
    fn fetch(&self, after: &mut u64) -> anyhow::Result<List<MeshEvent>> {
        let mut path = format!(
            "/v1/events?after={after}&warnings={}&consistent={}",
            self.warnings, !self.stale
        );
        path.extend(self.name.as_ref().map(|it| format!("&workload={it}")));
        path.extend(self.namespace.as_ref().map(|it| format!("&workload={it}")));
        path.extend(self.since.map(|it| format!("&within_s={}", it.as_secs())));
        let mut events: List<MeshEvent> = self.common.leads.ask(&ApiRequest::get(&path))?;
        let last = events.items.iter().map(|it| it.version).max();
        if last.is_some()
            && let Some(selection) = self.select.selection(&self.common.leads)?
        {
            events.items.retain(|it| selection.has(&it.object));
        }
        *after = last.unwrap_or(*after);
        events.items.reverse();
        Ok(events)
    }
}
