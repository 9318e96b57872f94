//! The links, `ingress` clusters and published ports that hold up ready slots.

use control_model::{
    goal::Grantee,
    name::{Name, ServiceName, Slot},
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    paths::{LinkPath, link_paths, unknown_links},
    publish::port_states,
};

use super::{
    Code, MAX_NAMED, Wait,
    callers::{ingress_faults, slots},
    is_moving,
    waits::Waits,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedLink {
    pub services: Vec<ServiceName>,
    pub reason: String,
}

/// The links of an application that are not known to be direct, and the faults of its `ingress` and its ports.
#[derive(Default)]
pub(super) struct LinkReport {
    /// The slots that wait for a path or a port.
    pub(super) callers: Waits,
    pub(super) blocked: Vec<BlockedLink>,
    pub(super) relayed: Vec<String>,
}

impl LinkReport {
    pub(super) fn of(kb: &KnowledgeBase, app: &AppState, waits: &Waits) -> Self {
        let (mut report, name) = (Self::default(), &app.spec.name);
        let services = || app.spec.services.keys().map(|it| name.service(it));
        for path in services().flat_map(|it| link_paths(kb, &it)) {
            if !path.pair.is_unreachable() {
                let has_room = report.relayed.len() < MAX_NAMED;
                report.relayed.extend(has_room.then(|| path.to_string()));
                continue;
            }
            let (reason, is_stuck) = (path.to_string(), is_final(kb, app, &path));
            for slot in path.callers {
                report.hold(kb, slot, (Code::Unreachable, &reason), is_stuck);
            }
            report.block([&name.service(&path.link.from), &path.link.to], reason);
        }
        for link in app
            .spec
            .links
            .iter()
            .filter(|it| lacks_grant(kb, &name.namespace, &it.to))
        {
            let (caller, to, namespace) = (name.service(&link.from), &link.to, &name.namespace);
            let reason = format!(
                "link {} -> {to}: its calls are refused until {} has grants: [{{ service: {}, toNamespace: {namespace} }}]",
                link.from,
                to.app(),
                to.service
            );
            for slot in slots(kb, &caller).filter(|it| {
                kb.bindings()
                    .live(it)
                    .is_some_and(|(_, it)| kb.clusters().is_ready(it))
            }) {
                report.hold(kb, slot.clone(), (Code::Unreachable, &reason), true);
            }
            report.block([&caller], reason);
        }
        for link in app
            .spec
            .links
            .iter()
            .filter(|it| it.to.namespace != name.namespace)
        {
            report.add_foreign_site(kb, &name.service(&link.from), &link.to);
        }
        for service in services() {
            report.add_ingress(kb, &service, waits);
            report.add_ports(kb, &service);
        }
        report
    }

    /// Holds the callers of links whose paths are not measured yet.
    pub(super) fn add_unmeasured(&mut self, kb: &KnowledgeBase, app: &AppState, now_ms: u64) {
        let services = app.spec.services.keys().map(|it| app.spec.name.service(it));
        for (slot, reason) in services.flat_map(|it| unknown_links(kb, &it, now_ms)) {
            let caller = slot.service.clone();
            let links = app.spec.links.iter().filter(|it| it.from == caller.service);
            self.hold(kb, slot, (Code::Starting, &reason), false);
            self.block([&caller].into_iter().chain(links.map(|it| &it.to)), reason);
        }
    }

    /// Holds the instances that link to a member in another namespace from outside its site, where its grant does not hold.
    fn add_foreign_site(&mut self, kb: &KnowledgeBase, caller: &ServiceName, to: &ServiceName) {
        let Some(site) = kb.applications().site_of(to) else {
            return;
        };
        let reason = format!(
            "link {} -> {to}: its calls are refused outside site {site}, since a fleet grants a namespace only the local member",
            caller.service
        );
        let is_outside = |slot: &&Slot| {
            let live = kb.bindings().live(slot);
            live.is_some_and(|(_, it)| kb.clusters().is_ready(it) && it.cluster != *site)
        };
        let outside = Vec::from_iter(slots(kb, caller).filter(is_outside));
        for slot in &outside {
            self.hold(kb, (*slot).clone(), (Code::Unreachable, &reason), true);
        }
        if !outside.is_empty() {
            self.block([caller], reason);
        }
    }

    fn add_ingress(&mut self, kb: &KnowledgeBase, service: &ServiceName, waits: &Waits) {
        for fault in ingress_faults(kb, service) {
            // A slot that still waits may come up within reach.
            let is_stuck = fault.is_lasting
                && !is_moving(kb, &service.app())
                && waits.range(service.slots()).next().is_none();
            let is_ready = |slot: &&Slot| {
                kb.bindings()
                    .live(slot)
                    .is_some_and(|(_, it)| kb.clusters().is_ready(it))
            };
            for slot in slots(kb, service).filter(is_ready) {
                self.hold(
                    kb,
                    slot.clone(),
                    (Code::Unreachable, &fault.reason),
                    is_stuck,
                );
            }
            self.block([service], fault.reason);
        }
    }

    /// Holds the service's ready slots until each of its ports is open on every ready node.
    fn add_ports(&mut self, kb: &KnowledgeBase, service: &ServiceName) {
        let mut states = port_states(kb, service);
        if states.is_empty() {
            return;
        }
        let live = slots(kb, service).filter_map(|slot| Some((slot, kb.bindings().live(slot)?.1)));
        let ready: Vec<_> = live.filter(|(_, it)| kb.clusters().is_ready(it)).collect();
        // A port that follows the service does not matter where it only starts or stops.
        states.retain(|state| {
            !state.port.clusters.is_empty()
                || ready.iter().any(|(_, it)| it.cluster == state.cluster)
        });
        let problem = states.iter().find_map(|it| it.problems().next());
        let (code, reason) = match (problem, states.iter().find(|it| it.is_pending)) {
            (Some(problem), _) => (Code::PortClosed, problem),
            (None, Some(it)) => {
                let reason = format!("port {} is being opened in {}", it.port.label(), it.cluster);
                (Code::Starting, reason)
            }
            (None, None) => return,
        };
        for (slot, _) in ready {
            self.hold(kb, slot.clone(), (code, &reason), code == Code::PortClosed);
        }
        self.block([service], reason);
    }

    fn block<'a>(&mut self, ends: impl IntoIterator<Item = &'a ServiceName>, reason: String) {
        let services = ends.into_iter().cloned().collect();
        self.blocked.push(BlockedLink { services, reason });
    }

    fn hold(
        &mut self,
        kb: &KnowledgeBase,
        slot: Slot,
        (code, reason): (Code, &str),
        is_stuck: bool,
    ) {
        let wait = Wait::new(code, kb.bindings().live(&slot).map(|(_, it)| it));
        let wait = wait.because(reason.to_owned()).stuck_if(is_stuck);
        self.callers.entry(slot).or_insert(wait);
    }
}

/// True if a service of another namespace exists, and `namespace` may not call it.
fn lacks_grant(kb: &KnowledgeBase, namespace: &Name, to: &ServiceName) -> bool {
    let owner = kb
        .applications()
        .get(&to.app())
        .filter(|_| to.namespace != *namespace && kb.applications().goal(to).is_some());
    owner.is_some_and(|owner| {
        let mut grants = owner
            .spec
            .grants
            .iter()
            .filter(|it| it.services.is_empty() || it.services.contains(&to.service));
        !grants.any(|it| matches!(&it.to, Grantee::Namespace(it) if it == namespace))
    })
}

/// True if a link's break has lasted, and placement moves neither end.
fn is_final(kb: &KnowledgeBase, app: &AppState, path: &LinkPath<'_>) -> bool {
    let (a, b) = (path.pair.reporter.cluster, path.pair.peer.cluster);
    kb.clusters().paths().has_lasting_break(a, b)
        && !is_moving(kb, &app.spec.name)
        && !is_moving(kb, &path.link.to.app())
}
