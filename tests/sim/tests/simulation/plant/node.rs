//! A node of a simulated cluster: attaches, applies its tables, says so, and measures.

use std::{collections::BTreeMap, net::Ipv6Addr, sync::Arc};

use control_model::{fake_cluster, name::InstanceId};
use netmanager_api::{
    stream::{DrainingFlows, FromNode, Hello, Measured, NodeTraffic},
    table::Table,
};
use tokio::sync::{mpsc, watch};
use weft_agent::event::Event;

use super::Serving;
use crate::{
    network::underlay,
    node_messages::{endpoints, hello, instance_ref},
    random::Random,
    worker::host_of,
};

/// How often a node says what it measured, milliseconds.
const MEASURES: u64 = 1_000;
/// How long it takes at the most until the kernel matches a table, milliseconds.
const APPLIES: u64 = 150;
/// How long a draining backend has flows from a node, at the most, milliseconds.
const FLOWS: u64 = 4_000;
/// The pause after a refusal, milliseconds.
const RETRY: u64 = 200;

pub(super) struct NodeContext<'a> {
    pub(super) now: u64,
    /// The number of the last stream of any node.
    pub(super) streams: &'a mut u64,
    pub(super) random: &'a mut Random,
    /// The agent's event queue, while it runs.
    pub(super) events: Option<&'a mpsc::Sender<Event>>,
    pub(super) serving: &'a Serving,
}

impl NodeContext<'_> {
    fn send(&self, event: Event) {
        if let Some(events) = self.events {
            // A full queue loses it, as a broken stream would: the node says it again.
            let _ = events.try_send(event);
        }
    }

    fn say(&self, node: &str, stream: u64, message: FromNode) {
        let node = node.to_owned();
        self.send(Event::NodeMessage {
            node,
            stream,
            message,
        });
    }
}

/// A node, with its NetManager.
#[derive(Debug, Default)]
pub(super) struct Node {
    /// Until when it is away from its agent.
    pub(super) away_until: u64,
    /// Its present stream, and where its tables come from.
    stream: Option<(u64, watch::Receiver<Option<Arc<Table>>>)>,
    pub(super) table: Option<Arc<Table>>,
    /// The next table and the time to apply it.
    next: Option<(u64, Arc<Table>)>,
    model: fake_cluster::Node,
    reported_endpoints: Option<BTreeMap<InstanceId, u32>>,
    measured_at: u64,
    /// `None` unless the story has calls.
    pub(super) traffic: Option<NodeTraffic>,
    /// Until when draining backends have flows.
    flows: BTreeMap<InstanceId, u64>,
}

impl Node {
    /// Gives an instance an interface; `false` while there are no addresses to give.
    pub(super) fn attach(&mut self, id: &InstanceId) -> bool {
        if self.table.is_none() {
            return false;
        }
        self.model.attach(id);
        true
    }

    pub(super) fn detach(&mut self, id: &InstanceId) {
        self.model.endpoints.remove(id);
    }

    pub(super) fn address(&self, id: &InstanceId) -> Option<Ipv6Addr> {
        self.model.address(id)
    }

    pub(super) fn endpoint(&self, id: &InstanceId) -> Option<u32> {
        self.model.endpoints.get(id).copied()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Its agent is no more.
    pub(super) fn part(&mut self) {
        self.stream = None;
    }

    /// Its power goes; what the kernel shall match is on its disk.
    pub(super) fn cut_power(&mut self) {
        self.part();
        self.model.endpoints.clear();
        self.next = None;
    }

    /// Returns true if it has applied a table.
    pub(super) fn step(&mut self, name: &str, around: &mut NodeContext<'_>) -> bool {
        let now = around.now;
        let due = self.next.take_if(|(at, _)| *at <= now);
        let has_applied = due.is_some();
        if let Some((_, table)) = due {
            let revision = table.revision;
            self.model.apply(&table);
            self.table = Some(table);
            if let Some((stream, _)) = &self.stream {
                around.say(name, *stream, FromNode::Applied { revision });
            }
        }
        let is_here = around.events.is_some() && now >= self.away_until;
        match &mut self.stream {
            None if is_here => self.connect(name, around),
            Some((stream, _)) if !is_here => {
                let (node, stream) = (name.to_owned(), *stream);
                around.send(Event::Broke { node, stream });
                self.stream = None;
            }
            // The agent does not know the node yet.
            Some((_, tables)) if tables.has_changed().is_err() => {
                (self.stream, self.away_until) = (None, now + RETRY);
            }
            Some((_, tables)) if tables.has_changed().unwrap_or(false) => {
                if let Some(table) = tables.borrow_and_update().clone() {
                    // A newer table does not put off the turn that is due.
                    let at = self.next.as_ref().map(|(at, _)| *at);
                    self.next = Some((
                        at.unwrap_or_else(|| now + around.random.within(1, APPLIES)),
                        table,
                    ));
                }
            }
            _ => {}
        }
        self.speak(name, around);
        has_applied
    }

    fn connect(&mut self, name: &str, around: &mut NodeContext<'_>) {
        *around.streams += 1;
        let stream = *around.streams;
        let (tables, table) = watch::channel(None);
        let (conditions, _) = watch::channel(Default::default());
        let hello = Hello {
            public_key: format!("key of {name}"),
            underlay: vec![underlay(host_of(name))],
            applied: self.table.as_ref().map(|table| table.revision),
            ..hello(name)
        };
        around.send(Event::Connected {
            node: name.to_owned(),
            stream,
            hello,
            marks: Vec::new(),
            tables,
            conditions,
        });
        self.stream = Some((stream, table));
        self.reported_endpoints = None;
    }

    /// Says what is new, and every second what it measured.
    fn speak(&mut self, name: &str, around: &mut NodeContext<'_>) {
        let (Some((stream, _)), Some(_)) = (&self.stream, &self.table) else {
            return;
        };
        let stream = *stream;
        if self.reported_endpoints.as_ref() != Some(&self.model.endpoints) {
            self.reported_endpoints = Some(self.model.endpoints.clone());
            around.say(name, stream, endpoints(&self.model));
        }
        // Stories with calls are long, and each report wakes the agent.
        if around.now >= self.measured_at + MEASURES * (1 + u64::from(self.traffic.is_some())) {
            self.measured_at = around.now;
            let measured = self.measure(around);
            around.say(name, stream, FromNode::Measured(measured));
        }
    }

    fn measure(&mut self, around: &mut NodeContext<'_>) -> Measured {
        let mut measured = Measured {
            traffic: self.traffic.clone(),
            ..Measured::default()
        };
        let probing = self.model.report.reached.iter();
        let reached = probing.filter(|id| around.serving.contains(id));
        measured.reached.extend(reached.map(instance_ref));
        let draining: BTreeMap<_, _> = self.model.report.draining_flows.iter().cloned().collect();
        self.flows.retain(|id, _| draining.contains_key(id));
        for id in draining.keys() {
            let until = self
                .flows
                .entry(id.clone())
                .or_insert_with(|| around.now + around.random.within(0, FLOWS));
            measured.draining_flows.push(DrainingFlows {
                instance: instance_ref(id),
                flows: u64::from(around.now < *until),
            });
        }
        measured
    }
}
