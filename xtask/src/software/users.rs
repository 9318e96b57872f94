//! The users: a pod in another cluster that keeps every service busy.

use std::time::Duration;

use anyhow::Result;

use super::{
    catalog::{POSTGRES, Packaging, REDIS, Software},
    journal::{self, LogOffset},
    writes::Writes,
};
use crate::demo::{
    load::{Load, Mark},
    mesh::{Mesh, socket, vip},
    moves,
    report::{Report, seconds},
};

/// The slot of the users' pod.
pub(super) const USER: &str = "default/users/user/0";
/// Their cluster.
pub(super) const HOME: &str = "edge";
/// Requests per second to each of the stateless services: what a debug build carries on two processors beside all the rest.
const RATE: &str = "10";
/// Request timeout, seconds; generous because a busy machine is slow without losing anything.
pub(super) const WITHIN: usize = 10;
/// Deadline for a database to accept writes once everything is ready.
const AGAIN: Duration = Duration::from_secs(60);

/// Every service under load.
#[derive(Debug)]
pub(super) struct Users {
    pub(super) packaging: Packaging,
    pages: Vec<(&'static Software, Load)>,
    writes: Vec<Writes>,
}

/// The positions of the loads and logs at one moment.
#[derive(Debug)]
pub(super) struct Moment {
    pages: Vec<Mark>,
    logs: Vec<LogOffset>,
}

/// Makes their pod, which calls these services.
pub(super) fn admit(mesh: &Mesh, services: &[&str]) -> Result<()> {
    let links: String = services
        .iter()
        .map(|service| format!("    - {{ from: user, to: {service} }}\n"))
        .collect();
    let goal = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: users }}\nspec:\n  services:\n    \
         - name: user\n      command: [bookinfo, idle]\n      constraints: {{ tier: [{HOME}] }}\n  links:\n{links}"
    );
    moves::apply(mesh, "users", &goal)
}

impl Users {
    /// Starts to load everything: the stateless services by other policies and families.
    pub(super) fn start(mesh: &Mesh, packaging: Packaging) -> Result<Self> {
        let services = mesh.get("services")?;
        let mut pages = Vec::new();
        for (of, (policy, family)) in packaging.stateless().zip([("balanced", 4), ("closest", 6)]) {
            let address = vip(&services, of.service, policy, family)?;
            let url = format!("http://{}/", socket(address, of.port));
            let args = [&url, "--rate", RATE, "--answers", "text"];
            pages.push((of, Load::run(mesh, of.name, USER, WITHIN, &args)?));
        }
        let writes = [&REDIS, &POSTGRES].map(|of| Writes::start(of, mesh, &services));
        let writes = writes.into_iter().collect::<Result<_>>()?;
        Ok(Self {
            packaging,
            pages,
            writes,
        })
    }

    pub(super) fn now(&self, mesh: &Mesh) -> Result<Moment> {
        let logs = self.writes.iter().map(|one| journal::now(one.of, mesh));
        Ok(Moment {
            pages: self.marks(),
            logs: logs.collect::<Result<_>>()?,
        })
    }

    fn marks(&self) -> Vec<Mark> {
        self.pages.iter().map(|(_, load)| load.mark()).collect()
    }

    /// Claims that no page failed since `moment`, that the databases ended cleanly, and that they take writes again.
    pub(super) fn judge(
        &self,
        mesh: &Mesh,
        report: &Report,
        what: &str,
        moment: &Moment,
    ) -> Result<()> {
        // Taken together, so that the last answers to all are waited for at once.
        let sent = self.marks();
        let spans = moment.pages.iter().zip(&sent);
        for ((of, load), (mark, sent)) in self.pages.iter().zip(spans) {
            let claim = format!("{}: no request failed during {what}", of.name);
            report.claim(&claim, load.until(*mark, *sent)?.flawless());
        }
        for (writes, place) in self.writes.iter().zip(&moment.logs) {
            let claim = format!("{}: a clean shutdown for {what}", writes.of.name);
            report.claim(&claim, journal::clean_since(writes.of, mesh, *place));
        }
        self.go_on_after(report, &sent);
        Ok(())
    }

    /// Claims that everything answers from now on.
    pub(super) fn go_on(&self, report: &Report) {
        self.go_on_after(report, &self.marks());
    }

    fn go_on_after(&self, report: &Report, marks: &[Mark]) {
        for ((of, load), mark) in self.pages.iter().zip(marks) {
            let again = load.recovered(*mark, AGAIN);
            report.claim(
                &format!("{}: every request is answered again", of.name),
                again.map(seconds).map_err(|error| format!("{error:#}")),
            );
        }
        for writes in &self.writes {
            let again = writes.go_on(AGAIN);
            report.claim(
                &format!("{}: writes are acknowledged again", writes.of.name),
                again.map(seconds).map_err(|error| format!("{error:#}")),
            );
        }
    }

    /// The different answers of each stateless service after `moment`.
    pub(super) fn answers_after(&self, moment: &Moment) -> Result<Vec<(&Software, Vec<String>)>> {
        let mut answers = Vec::new();
        for ((of, load), mark) in self.pages.iter().zip(&moment.pages) {
            answers.push((*of, load.after(*mark, 2)?.served.into_keys().collect()));
        }
        Ok(answers)
    }

    /// Ends the load and claims that no acknowledged write is missing.
    pub(super) fn leave(self, mesh: &Mesh, report: &Report) -> Result<()> {
        for (of, load) in self.pages {
            report.say(&format!("{} in all: {}", of.name, load.stop()?));
        }
        for writes in self.writes {
            let claim = format!("{}: no acknowledged write is lost", writes.of.name);
            let compared = writes.compare(mesh);
            report.claim(&claim, compared.map_err(|error| format!("{error:#}")));
        }
        Ok(())
    }
}
