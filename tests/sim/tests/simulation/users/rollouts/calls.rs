//! The calls within each site, and its node's report of them.
//!
//! A process calls the service that its variable `CALLS` names, as often as its site has customers. The tags of images name their
//! flaws: `flaky` fails a fifth of the calls that it takes, `laggy` is 16 times as slow, and `mute` makes none. Every third image
//! of `latest` is flaky too, and so is `tls`, whose errors no node can read.

use std::collections::{BTreeMap, VecDeque};

use netmanager_api::{
    stream::{BackendResponses, CallerResponses, CallerTraffic, NodeTraffic, RefusedTraffic},
    table::{PolicyName, Responses, Table},
};

use crate::{
    node_messages::instance_ref,
    plant::ProcessView,
    users::{
        mesh::{Mesh, View},
        traffic::backends,
    },
};
use control_model::{name::InstanceId, usage::Reason};

/// The seconds over which a node averages its calls.
const WINDOW: usize = 10;
/// The buckets of a usual response time and of a slow one. Four are a doubling.
const TIMES: [u8; 2] = [28, 44];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    Flaky,
    Laggy,
    Mute,
    Unlinked,
}

/// The flaw of an image that nodes can see.
pub(super) fn flaw(image: &str, digest: &str) -> Option<Flaw> {
    let pushes = digest
        .get(7..55)
        .and_then(|it| u64::from_str_radix(it, 16).ok());
    match image {
        "app:flaky" => Some(Flaw::Flaky),
        "app:latest" if pushes.is_some_and(|it| it % 3 == 2) => Some(Flaw::Flaky),
        "app:laggy" => Some(Flaw::Laggy),
        "app:mute" => Some(Flaw::Mute),
        _ => None,
    }
}

fn image(process: &ProcessView) -> &str {
    process.run.image.as_deref().unwrap_or_default()
}

/// One second of one process's calls to one backend, or to none. Counts are in thousandths.
#[derive(Clone, Debug)]
pub(super) struct Flow {
    pub(super) caller: InstanceId,
    pub(super) backend: Option<InstanceId>,
    /// The calls that succeed where a node can see it.
    pub(super) answered: u64,
    /// The calls that a flaw fails, delays or prevents.
    pub(super) harmed: Option<(Flaw, u64)>,
    endpoint: u32,
    service: u32,
    responses: Responses,
    refusal: Option<(Reason, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    /// Calls per second, by site.
    pub(super) rates: Vec<u64>,
    /// The end of an outage that all tills share, and the percentage of their calls that it fails.
    pub(super) outage: (u64, u64),
    /// The last seconds of each site.
    recent: BTreeMap<usize, VecDeque<Vec<Flow>>>,
}

impl Calls {
    /// Makes one second of calls, and hands the nodes their figures.
    pub(super) fn step(&mut self, mesh: &Mesh) -> Vec<Flow> {
        let (mut all, outage) = (
            Vec::new(),
            self.outage.1 * u64::from(mesh.now < self.outage.0),
        );
        for (agent, rate) in mesh.agents.iter().zip(&self.rates).filter(|it| *it.1 > 0) {
            let machine = &agent.machine;
            let Some(table) = machine.plant.tables().into_values().next() else {
                continue;
            };
            let own = mesh
                .view
                .processes
                .iter()
                .filter(|it| it.host == machine.id && it.accepts && !it.is_ending);
            let flows = own.clone().flat_map(|caller| {
                let peers = own
                    .clone()
                    .filter(|it| it.id.service == caller.id.service)
                    .count();
                flows(
                    caller,
                    rate * 1_000 / peers as u64,
                    outage,
                    &table,
                    &mesh.view,
                )
            });
            let recent = self.recent.entry(agent.cluster).or_default();
            recent.push_front(flows.collect());
            recent.truncate(if machine.has_power { WINDOW } else { 1 });
            all.extend(recent[0].iter().cloned());
            machine
                .plant
                .report_traffic(report(recent.iter().flatten()));
        }
        all
    }
}

fn flows(caller: &ProcessView, calls: u64, outage: u64, table: &Table, view: &View) -> Vec<Flow> {
    let (Some(callee), Some((member, _))) = (
        caller.run.env.get("CALLS"),
        caller.id.service.rsplit_once('/'),
    ) else {
        return Vec::new();
    };
    let name = format!("{member}/{callee}");
    let service = table.services.iter().find(|it| it.name == name);
    let none = Flow {
        caller: caller.id.clone(),
        backend: None,
        answered: 0,
        harmed: None,
        endpoint: caller.endpoint.unwrap_or_default(),
        service: service.map_or(0, |it| it.number),
        responses: Responses::default(),
        refusal: None,
    };
    if flaw(image(caller), &caller.digest) == Some(Flaw::Mute) {
        return vec![Flow {
            harmed: Some((Flaw::Mute, calls)),
            ..none
        }];
    }
    let linked = service.filter(|it| {
        it.callers
            .as_ref()
            .is_none_or(|it| it.services.contains(&caller.id.service))
    });
    let Some(service) = linked else {
        return vec![Flow {
            harmed: Some((Flaw::Unlinked, calls)),
            refusal: Some((Reason::NotLinked, calls)),
            ..none
        }];
    };
    let serving = Vec::from_iter(backends(service, view).flatten().filter(|it| it.accepts));
    if serving.is_empty() {
        return vec![Flow {
            refusal: (!service.holds).then_some((Reason::NoBackend, calls)),
            ..none
        }];
    }
    let calls = calls / serving.len() as u64;
    let working = calls - calls * outage * u64::from(callee == "till") / 100;
    let flow = |backend: &&ProcessView| {
        let (flaw, is_opaque) = (
            flaw(image(backend), &backend.digest),
            image(backend) == "app:tls",
        );
        let (harmed, succeeded) = match flaw {
            _ if is_opaque => (0, calls),
            Some(Flaw::Flaky) => (working / 5, working - working / 5),
            Some(Flaw::Laggy) => (working, working),
            _ => (0, working),
        };
        let time = TIMES[usize::from(flaw == Some(Flaw::Laggy))];
        Flow {
            backend: Some(backend.id.clone()),
            answered: if is_opaque { 0 } else { succeeded },
            harmed: flaw.filter(|_| harmed > 0).map(|it| (it, harmed)),
            responses: Responses {
                milli_calls_s: calls,
                milli_failures_s: calls - succeeded,
                milli_errors_s: calls - succeeded,
                milli_opaque_s: if is_opaque { calls } else { 0 },
                times: Vec::from_iter((succeeded > 0).then_some((time, succeeded))),
                ..Responses::default()
            },
            ..none.clone()
        }
    };
    serving.iter().map(flow).collect()
}

fn report<'a>(flows: impl Iterator<Item = &'a Flow>) -> NodeTraffic {
    let policy = PolicyName::try_from("balanced".to_owned()).expect("it is a policy");
    let mean = |it: u64| it / WINDOW as u64;
    let (mut links, mut served) = (
        BTreeMap::<_, Responses>::new(),
        BTreeMap::<_, Responses>::new(),
    );
    let (mut traffic, mut refused) = (NodeTraffic::default(), BTreeMap::<_, u64>::new());
    for flow in flows {
        if let Some(backend) = &flow.backend {
            *links.entry((flow.endpoint, flow.service)).or_default() += &flow.responses;
            *served.entry(backend).or_default() += &flow.responses;
        }
        if let Some((reason, packets)) = flow.refusal {
            *refused.entry((flow.service, reason.name())).or_default() += mean(packets);
        }
    }
    for it in links.values_mut().chain(served.values_mut()) {
        let counts = [
            &mut it.milli_calls_s,
            &mut it.milli_failures_s,
            &mut it.milli_errors_s,
            &mut it.milli_opaque_s,
        ];
        for count in counts
            .into_iter()
            .chain(it.times.iter_mut().map(|it| &mut it.1))
        {
            *count = mean(*count);
        }
    }
    for ((endpoint, service), responses) in links {
        let milli_calls_s = responses.milli_calls_s;
        traffic.callers.push(CallerTraffic {
            endpoint,
            service,
            policy,
            milli_calls_s,
            bytes_s: milli_calls_s,
        });
        traffic.responses.push(CallerResponses {
            endpoint,
            service,
            responses,
        });
    }
    for (id, responses) in served {
        let milli_flows_s = responses.milli_calls_s;
        traffic.backends.push(BackendResponses {
            instance: instance_ref(id),
            responses,
            milli_flows_s,
            waiting: 0,
            ejection: None,
            spill: None,
        });
    }
    for ((service, reason), milli_packets_s) in refused {
        *traffic.drops.entry(reason.to_owned()).or_default() += milli_packets_s;
        traffic.refused.push(RefusedTraffic {
            service,
            reason: reason.to_owned(),
            milli_packets_s,
        });
    }
    traffic
}
