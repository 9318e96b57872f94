//! Keeps instances from an agent before 0.2.0 that would ignore one of their fields, and so run a job for ever, start
//! an image without its arguments or leave its way out open.
//!
//! Its assignments leave them out, and the lead refuses them in its name, so that they are placed elsewhere.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    assignment::{Assignment, Want},
    name::{InstanceId, Name, ServiceName},
    report::{InstanceReport, Phase, Report},
};
use control_state::{assignment, base::KnowledgeBase, table::Table};
use tokio::sync::watch;
use weft_lead_leader::Lead;

use super::orders_change;

/// The reason for withholding each instance.
type Refusals = BTreeMap<InstanceId, String>;

/// The reason why an old agent must not get the order, if there is one.
pub(crate) fn reason(base: &KnowledgeBase, order: &Assignment) -> Option<String> {
    let Want::Run(run) = &order.want else {
        return None;
    };
    let runtime = &run.runtime;
    let (field, ability) = match runtime.restart.is_always() {
        true => (
            runtime
                .container_field()
                .or(runtime.node_field())
                .or(runtime.supervision_field())
                .or_else(|| callee_field(base, &order.id))?,
            "support this field",
        ),
        false => ("restart", "run jobs"),
    };
    Some(format!(
        "{field}: the agent of this cluster is too old to {ability}: upgrade the agent"
    ))
}

/// A field of a callee that fails on the caller's side: an old agent drops `anyPort` from its tables, and does not check
/// an alias against Kubernetes' rules. Only the instance's own application counts, so that no other can evict it.
fn callee_field(base: &KnowledgeBase, id: &InstanceId) -> Option<&'static str> {
    let caller: ServiceName = id.service.parse().ok()?;
    // The field may be newer than the instance, which must not be taken out of service for it.
    let binding = base
        .bindings()
        .get(&caller.slot(id.instance))?
        .get(&id.epoch)?;
    if !binding.node.is_empty() {
        return None;
    }
    let spec = &base.applications().get(&caller.app())?.spec;
    let links = spec
        .links
        .iter()
        .filter(|it| it.from == caller.service && it.to.app() == spec.name);
    let mut callees = links.filter_map(|it| spec.services.get(&it.to.service));
    let is_unusual = |it: char| it == '_' || it.is_ascii_uppercase();
    callees.find_map(|callee| {
        let has_unusual = callee.aliases.iter().any(|it| it.contains(is_unusual));
        callee
            .any_port
            .then_some("anyPort of a callee")
            .or(has_unusual.then_some("aliases of a callee"))
    })
}

/// Takes back the hosts' access to published services. An old agent opens no port, and would drop the limit to the
/// published ones from the tables that it passes on.
pub(crate) fn close_published(table: &mut Table) {
    table.services.retain_mut(|service| {
        let callers = service.callers.as_mut();
        let Some(callers) = callers.filter(|it| !it.host_ports.is_empty()) else {
            return true;
        };
        callers.hosts = false;
        callers.host_ports.clear();
        !callers.services.is_empty() || !callers.namespaces.is_empty()
    });
}

/// Passes the agent's reports on with the refusals added, until there are no more.
pub(super) async fn refuse(
    lead: &Lead,
    cluster: &Name,
    mut said: watch::Receiver<Option<Arc<Report>>>,
    amended: watch::Sender<Option<Arc<Report>>>,
) {
    let mut refusals = Refusals::new();
    // No Knowledge Base is at this level, so the first wait ends at once.
    let mut seen = (u32::MAX, 0);
    loop {
        tokio::select! {
            changed = said.changed() => if changed.is_err() { return },
            () = orders_change(lead, cluster, seen) => {
                let newer = lead.replica.read(|base| {
                    seen = (base.meta().level(), base.meta().index());
                    let orders = assignment::project(base, cluster);
                    orders.iter().filter_map(|it| Some((it.id.clone(), reason(base, it)?))).collect()
                });
                if std::mem::replace(&mut refusals, newer) == refusals {
                    continue;
                }
            }
        }
        let report = said.borrow_and_update().clone();
        amended.send_replace(report.map(|report| with_refusals(report, &refusals)));
    }
}

fn with_refusals(mut report: Arc<Report>, refusals: &Refusals) -> Arc<Report> {
    if refusals.is_empty() {
        return report;
    }
    let instances = &mut Arc::make_mut(&mut report).instances;
    instances.retain(|it| !refusals.contains_key(&it.id));
    instances.extend(
        refusals
            .iter()
            .map(|(id, reason)| InstanceReport::new(id.clone(), "", Phase::Refused, reason)),
    );
    instances.sort_by(|a, b| a.id.cmp(&b.id));
    report
}
