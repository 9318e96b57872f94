//! `weft restart`.

use anyhow::ensure;
use clap::Args;
use control_api::{
    fleet::{Fleet, FleetAction, FleetRequest},
    http::Changed,
};

use super::{
    fleet::{self, Step},
    rollout::{Wait, wait_for},
    subject::Subject,
};
use crate::{
    client::{ApiRequest, IdempotencyArgs},
    user::Common,
};

#[derive(Debug, Args)]
pub(crate) struct Restart {
    /// namespace/application/service; or namespace/fleet or namespace/fleet/service, which go in waves.
    #[arg(value_name = "SERVICE")]
    subject: Subject,
    /// Restart all sites of a fleet at once.
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Restart {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let leads = &self.common.leads;
        let (app, service) = match &self.subject {
            Subject::Application(app) => (app.clone(), None),
            Subject::Service(it) => (it.app(), Some(it.service.to_string())),
        };
        let (name, fleets) = (app.to_string(), fleet::list(leads)?);
        if fleets.iter().any(|it| it.name == name) {
            let request = FleetRequest {
                service,
                now: self.now,
                ..FleetAction::Restart.into()
            };
            let step = Step {
                fleet: app,
                once: self.once,
                wait: self.wait,
                common: self.common,
            };
            return step.run(&request);
        }
        let Subject::Service(service) = &self.subject else {
            anyhow::bail!(
                "{name} is no fleet: name one of its services, as in {name}/SERVICE; weft get services lists them"
            );
        };
        ensure!(
            !self.now,
            "--now skips the waves of a fleet, and {name} is none: leave it out"
        );
        let path = format!("/v1/services/{service}/restart");
        let ask = ApiRequest::post(&path).keyed(self.once.key());
        let text =
            |_: &Changed| format!("the instances of {service} are replaced one after another");
        self.common.answer(&ask, text)?;
        for it in fleets
            .iter()
            .filter(|it| name.starts_with(&format!("{}-", it.name)))
        {
            let it: Fleet = leads.ask(&ApiRequest::get(&format!("/v1/fleets/{}", it.name)))?;
            if it.sites.iter().any(|it| it.application == name) {
                eprintln!(
                    "note: a member keeps the image digests and secrets of its revision; weft restart {} renews the digests",
                    it.name
                );
            }
        }
        wait_for(&self.wait, leads, &app)
    }
}
