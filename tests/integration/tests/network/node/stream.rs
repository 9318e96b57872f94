//! The real daemon against a fake agent with real TLS.

use std::{
    io::ErrorKind,
    net::TcpListener,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use ebpf_common::addr::Policy;
use netmanager_api::{
    cni::Request,
    stream::{
        CallerTraffic, DrainingFlows, FromNode, InstanceRef, Measured, NodeTraffic, Pods, ToNode,
    },
    table::{
        BackendState::{Draining, Probing, Ready},
        Revision, Table,
    },
};
use tokio::{runtime::Runtime, time::timeout};
use weft_testkit::authority::Authority;
use weft_tests::{
    Netns,
    mesh::Node,
    relay::runtime_in,
    traffic::{call, echo},
};

use super::{
    agent::Agent,
    machine::{SOON, VIP4, table},
};

/// A node that follows an agent, which is the test.
pub(crate) struct NodeWithAgent {
    pub(crate) node: Node,
    agent: Agent,
    runtime: Runtime,
    _authority: Authority,
}

impl NodeWithAgent {
    pub(crate) fn start(label: &str) -> Self {
        Self::start_with(label, |_| {})
    }

    /// Starts the node; `prepare` runs before its daemon does.
    pub(crate) fn start_with(label: &str, prepare: impl FnOnce(&Node)) -> Self {
        let authority = Authority::new();
        let netns = Netns::new(label).unwrap();
        let runtime = runtime_in(&netns);
        let folder = authority.issue_files("agent/edge");
        let anywhere = "127.0.0.1:0".parse().unwrap();
        let agent = netns.run(|| runtime.block_on(Agent::open(&folder, anywhere)));
        let credentials = authority.issue_files("node/edge/n1").display().to_string();
        let address = agent.address.to_string();
        let args = ["--agent", &address, "--credentials", &credentials];
        let mut node = Node::prepare(netns, 1, &args);
        prepare(&node);
        node.run();
        Self {
            node,
            agent,
            runtime,
            _authority: authority,
        }
    }

    fn send_table(&self, table: Table) {
        self.say(ToNode::Table(Box::new(table)));
    }

    /// Sends a message to the node.
    pub(crate) fn say(&self, word: ToNode) {
        let sending = self.agent.to_node.send(Ok(word));
        self.runtime.block_on(sending).unwrap();
    }

    /// Returns the next message that `wanted` accepts.
    fn hear<T>(&mut self, wanted: impl Fn(FromNode) -> Option<T>) -> T {
        let from_node = &mut self.agent.from_node;
        let heard = async {
            loop {
                if let Some(found) = wanted(from_node.recv().await.unwrap()) {
                    return found;
                }
            }
        };
        let heard = self.runtime.block_on(async { timeout(SOON, heard).await });
        heard.unwrap_or_else(|_| {
            let refused = self.agent.refused.try_recv().ok();
            panic!("not said ({refused:?}):\n{}", self.node.log())
        })
    }

    /// Sends a table and waits until the kernel matches it.
    pub(crate) fn apply(&mut self, table: Table) {
        let revision = table.revision;
        self.send_table(table);
        self.hear(|word| (word == FromNode::Applied { revision }).then_some(()));
    }

    fn measured(&mut self, wanted: impl Fn(&Measured) -> bool) {
        self.hear(|word| match word {
            FromNode::Measured(measured) if wanted(&measured) => Some(()),
            _ => None,
        });
    }

    /// Returns the next rates that have so many entries.
    fn traffic(&mut self, entries: usize) -> Vec<CallerTraffic> {
        self.hear(|word| match word {
            FromNode::Measured(Measured {
                traffic: Some(NodeTraffic { callers, .. }),
                ..
            }) if callers.len() == entries => Some(callers),
            _ => None,
        })
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_calls_on_one_kept_connection_reach_the_agent_as_a_rate() {
    const LEN: u64 = 500;
    let mut lab = NodeWithAgent::start("rates");
    lab.apply(table(1, Vec::new()));
    let (client, server) = (lab.node.attach("c"), lab.node.server("server"));
    lab.apply(table(2, vec![server.backend(0, Ready)]));
    let (mut stream, _) = call(&client.netns, VIP4).unwrap();

    let is_heard = AtomicBool::new(false);
    let rates = thread::scope(|scope| {
        scope.spawn(|| {
            // Bounded, so that the scope ends if nothing is heard.
            for _ in (0..5_000).take_while(|_| !is_heard.load(Ordering::Relaxed)) {
                echo(&mut stream, &[7; LEN as usize]).unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        });
        // Ten a second are fifty calls in the window.
        let mut rates = std::iter::repeat_with(|| lab.traffic(1)[0]);
        let rates = rates.find(|it| it.milli_calls_s >= 10_000);
        is_heard.store(true, Ordering::Relaxed);
        rates.unwrap()
    });
    let caller = client.attachment.endpoint();
    assert_eq!((rates.endpoint, rates.service), (caller, 5));
    assert_eq!(rates.policy.0, Policy::Balanced);
    assert!(rates.milli_calls_s <= 120_000, "{rates:?}");
    // A call is two packets, each with 40 to 52 bytes of headers. Counting packets as calls would halve this.
    let bytes_per_call = rates.bytes_s * 1_000 / rates.milli_calls_s;
    assert!(bytes_per_call.abs_diff(2 * (LEN + 46)) < 150, "{rates:?}");
    lab.traffic(0);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_probing_backend_that_listens_on_ipv4_alone_is_reached() {
    let mut lab = NodeWithAgent::start("ipv4");
    lab.apply(table(1, Vec::new()));
    let server = lab.node.attach("s");
    let listener = server.netns.run(|| TcpListener::bind("0.0.0.0:8080"));
    let backend = server.backend(0, Probing);
    let instance = InstanceRef {
        service: "default/shop/web".into(),
        instance: 0,
        epoch: backend.epoch,
    };
    lab.apply(table(2, vec![backend]));
    lab.measured(|measured| measured.reached == [instance.clone()]);
    let listener = listener.unwrap();
    listener.set_nonblocking(true).unwrap();
    let nobody = listener.accept().unwrap_err().kind();
    assert_eq!(nobody, ErrorKind::WouldBlock, "no connection was opened");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_says_who_it_is_what_it_holds_and_what_it_measured() {
    let mut lab = NodeWithAgent::start("agent");
    let hello = lab.hear(|word| match word {
        FromNode::Hello(hello) => Some(hello),
        _ => None,
    });
    assert_eq!((hello.node.as_str(), hello.applied), ("n1", None));
    assert_eq!(hello.public_key.len(), 44, "{}", hello.public_key);
    assert_ne!(hello.tunnel_port, 0);
    lab.node.wait_open();
    let refused = lab.node.refusal(&Request::Status);
    assert_eq!(refused.code, 50);
    assert!(
        refused.message.contains("its agent at 127.0.0.1:"),
        "{refused}"
    );

    lab.apply(table(1, Vec::new()));
    let (client, server) = (lab.node.attach("c"), lab.node.server("server"));
    lab.hear(|word| match word {
        FromNode::Endpoints { endpoints } if endpoints.len() == 2 => Some(()),
        _ => None,
    });

    let instance = InstanceRef {
        service: "default/shop/web".into(),
        instance: 0,
        epoch: 1,
    };
    lab.apply(table(2, vec![server.backend(0, Probing)]));
    assert!(
        call(&client.netns, VIP4).is_err(),
        "a probing backend takes no traffic"
    );
    lab.measured(|measured| measured.reached == [instance.clone()]);

    lab.apply(table(3, vec![server.backend(0, Ready)]));
    let mut streams = [call(&client.netns, VIP4), call(&client.netns, VIP4)].map(Result::unwrap);
    lab.apply(table(4, vec![server.backend(0, Draining)]));
    let draining = |flows| {
        vec![DrainingFlows {
            instance: instance.clone(),
            flows,
        }]
    };
    lab.measured(|measured| measured.draining_flows == draining(2));
    for (stream, _) in &mut streams {
        echo(stream, b"still here").unwrap();
    }
    drop(streams);
    lab.measured(|measured| measured.draining_flows == draining(0));

    lab.send_table(table(2, Vec::new()));
    let restored = Table {
        revision: Revision {
            incarnation: 2,
            index: 1,
        },
        ..table(1, Vec::new())
    };
    lab.send_table(restored.clone());
    let next = lab.hear(|word| match word {
        FromNode::Applied { revision } => Some(revision),
        _ => None,
    });
    assert_eq!(
        next, restored.revision,
        "an older table is nothing, a new incarnation is"
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_pod_starts_with_its_table_or_after_a_bounded_wait() {
    const LATE: &str = "before the agent has confirmed its table";
    let mut lab = NodeWithAgent::start("starts");
    let pods = |admitted: &str| {
        ToNode::Pods(Pods {
            admitted: [admitted.to_owned()].into(),
            wants_table: true,
            ..Pods::default()
        })
    };
    lab.apply(table(1, Vec::new()));
    let server = lab.node.server("server");
    lab.say(pods("other"));
    lab.hear(|word| (word == FromNode::Table(Box::new(table(1, Vec::new())))).then_some(()));
    let NodeWithAgent {
        node,
        agent,
        runtime,
        ..
    } = &mut lab;
    thread::scope(|scope| {
        let client = scope.spawn(|| {
            let pod = Netns::new("c").unwrap();
            node.add(&pod, "K8S_POD_UID=new");
            call(&pod, VIP4).map(drop)
        });
        // The table comes only a heartbeat after the node has attached the pod.
        let exchange = async {
            while !matches!(agent.from_node.recv().await, Some(FromNode::Endpoints { endpoints }) if endpoints.len() == 2)
            {
            }
            while !matches!(agent.from_node.recv().await, Some(FromNode::Measured(_))) {}
            let table = Box::new(table(2, vec![server.backend(0, Ready)]));
            for word in [ToNode::Table(table), pods("new")] {
                agent.to_node.send(Ok(word)).await.unwrap();
            }
        };
        runtime
            .block_on(async { timeout(SOON, exchange).await })
            .unwrap();
        client.join().unwrap().unwrap();
    });
    assert!(!node.log().contains(LATE));
    node.add(&Netns::new("u").unwrap(), "K8S_POD_UID=unknown");
    assert!(node.log().contains(LATE));
}
