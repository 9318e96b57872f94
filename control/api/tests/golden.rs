//! The agent stream, joins, renewals and watches as they look on the wire: one golden file per message, and each reads back as it was.

use std::{collections::BTreeMap, net::IpAddr};

use control_api::{
    call::{CallOperation, ExecQuery, LogsQuery},
    http::{Application, Problem},
    join::{Certificate, JoinRequest, Joined, NodeRequest, RenewRequest},
    stream::{
        AssignmentPatch, Assignments, Call, FromAgent, Hello, ResumePoint, TablePatch, ToAgent,
        Welcome,
    },
    watch::WatchEvent,
};
use control_model::{
    assignment::{Assignment, HostLine, Run, Want},
    facts::ClusterFacts,
    goal::{Bytes, Cpu, Port, Protocol, Requests, Tier, Writers},
    name::InstanceId,
    report::{Changes, EndpointFact, InstanceReport, NodeReport, Phase, Report},
    volume::{VolumeId, VolumeReport},
};
use netmanager_api::{
    conditions::{BackendLoad, Conditions, Coordinate, NodeCoordinate},
    table::{Mesh, Node, Revision, Service, Table},
};
use serde::{Serialize, de::DeserializeOwned};

fn golden<T>(name: &str, message: &T)
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let text = serde_json::to_string(message).expect("messages are JSON");
    let back: T = serde_json::from_str(&text).expect("a message reads back");
    assert_eq!(&back, message);
    insta::assert_json_snapshot!(name, message);
}

fn id(epoch: u64) -> InstanceId {
    InstanceId {
        service: "shop/bookinfo/reviews-v1".to_owned(),
        instance: 0,
        epoch,
    }
}

fn volume() -> VolumeId {
    VolumeId {
        service: "shop/bookinfo/ratings".to_owned(),
        instance: 1,
        name: "data".parse().expect("a name"),
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn conditions() -> Conditions {
    Conditions {
        nodes: vec![NodeCoordinate {
            node: 2,
            coordinate: Coordinate {
                at_us: [12_000, -3_400, 0],
                height_us: 350,
                error_permille: 120,
            },
        }],
        loads: vec![BackendLoad {
            addr6: "fd12:3456:789a::2:0:7".parse().expect("an address"),
            percent: 85,
        }],
        ..Conditions::default()
    }
}

fn reached() -> ResumePoint {
    ResumePoint {
        state: (0, 43),
        by: "1f3a".to_owned(),
        revoked: Some("c0ffee".to_owned()),
    }
}

#[test]
fn an_agents_messages_have_golden_files() {
    golden(
        "from_agent_hello",
        &FromAgent::Hello(Hello {
            cluster: "edge".to_owned(),
            facts: ClusterFacts {
                tier: Tier::Edge,
                region: "AT".to_owned(),
                labels: BTreeMap::from([("site".to_owned(), "graz".to_owned())]),
                cpu_price_ueur_h: 40_000,
                memory_price_ueur_h: 5000,
                egress_price_ueur_gib: 80_000,
                cpu_power_mw: 9000,
                carbon_g_kwh: 120,
                prefixes: vec!["10.42.0.0/16".parse().expect("a prefix")],
                uplink_bps: None,
                location: None,
                namespaces: None,
                node_pools: Vec::new(),
                total: control_model::placement::Total::default(),
                is_mobile: false,
                sources: BTreeMap::new(),
            },
            details: Default::default(),
            session: Some(7),
            revision: Some((0, 41)),
            reached: Some(reached()),
            version: "0.1.0".to_owned(),
            protocol: control_api::protocol::Protocol::OWN,
            records: None,
            next_session: None,
            term: None,
        }),
    );
    golden(
        "from_agent_conditions",
        &FromAgent::Conditions(conditions()),
    );
    golden(
        "from_agent_alive",
        &FromAgent::Alive {
            sequence: 3,
            round_trip_ms: 0,
        },
    );
    let facts = ClusterFacts::new(Tier::Fog, "AT");
    golden("from_agent_facts", &FromAgent::Facts(facts));
    let (id, bytes) = (volume(), 4096);
    let volumes = vec![VolumeReport {
        copy: Default::default(),
        backup: None,
        id,
        bytes,
        node: String::new(),
    }];
    golden("from_agent_volumes", &FromAgent::Volumes(volumes));
}

#[test]
fn a_report_has_a_golden_file() {
    let node = NodeReport {
        ready: true,
        cpu_milli: 2000,
        memory_bytes: 4 << 30,
        gpus: 0,
        disk_bytes: 0,
        public_key: "cHVibGljIGtleQ==".to_owned(),
        tunnel: Some("192.0.2.1:51900".parse().expect("a socket address")),
        underlay: vec![ip("192.0.2.1")],
        used4: vec!["10.16.0.2".parse().expect("an address")],
        applied: (0, 41),
        rtt_us: BTreeMap::from([(2, 20_000)]),
        reached: vec![id(4)],
        draining_flows: vec![(id(3), 16)],
        ..NodeReport::default()
    };
    let ready = InstanceReport {
        id: id(4),
        node: "edge-1".to_owned(),
        phase: Phase::Ready,
        endpoint: Some(EndpointFact {
            addr6: "fd00::1:2".parse().expect("an address"),
            addr4: Some("10.16.0.2".parse().expect("an address")),
        }),
        reason: String::new(),
        exit_code: None,
        image: Default::default(),
        terminating: Vec::new(),
        is_listening: false,
        node_wait: None,
        has_other_template: false,
        closes_connections: false,
    };
    let refused = InstanceReport {
        id: id(5),
        node: String::new(),
        phase: Phase::Refused,
        endpoint: None,
        reason: "no node has that".to_owned(),
        exit_code: None,
        image: Default::default(),
        terminating: Vec::new(),
        is_listening: false,
        node_wait: None,
        has_other_template: false,
        closes_connections: false,
    };
    let changes = Changes {
        nodes: BTreeMap::new(),
        gone_nodes: vec!["edge-2".to_owned()],
        instances: vec![ready.clone()],
        gone: vec![id(2)],
    };
    golden("from_agent_changes", &FromAgent::Changes(changes));
    golden(
        "from_agent_report",
        &FromAgent::Report(Report {
            nodes: BTreeMap::from([("edge-1".to_owned(), node)]),
            instances: vec![ready, refused],
        }),
    );
}

#[test]
fn a_leads_messages_have_golden_files() {
    let welcome = Welcome {
        session: 7,
        lease_ms: 10_000,
        protocol: control_api::protocol::Protocol::OWN,
        wants_records: false,
        spread_ms: 15,
        goes_on: true,
        orders_stand: true,
        relays: true,
    };
    golden("to_agent_welcome", &ToAgent::Welcome(welcome));
    golden("to_agent_conditions", &ToAgent::Conditions(conditions()));
    let call = |operation| {
        ToAgent::Call(Call {
            number: "5f3a".to_owned(),
            instance: id(41),
            operation,
        })
    };
    let logs = LogsQuery {
        epoch: Some(41),
        follow: true,
        previous: false,
        tail: Some(10),
    };
    golden("to_agent_call_logs", &call(CallOperation::Logs(logs)));
    let exec = ExecQuery {
        epoch: Some(41),
        command: vec!["sh".to_owned(), "-c".to_owned(), "id".to_owned()],
        terminal: Some((24, 80)),
    };
    golden("to_agent_call_exec", &call(CallOperation::Exec(exec)));
    let renewed = ToAgent::Renewed {
        sequence: 3,
        reached: Some(reached()),
        leads: Vec::new(),
        is_routable: false,
    };
    golden("to_agent_renewed", &renewed);
    let run = Run {
        keeps_layer: false,
        has_begun: false,
        must_listen: false,
        preferred_node: None,
        transfer: None,
        mover: None,
        max_processes: None,
        sharing: Default::default(),
        backup: None,
        instance_hosts: Default::default(),
        any_port: false,
        publishes_unready: false,
        closes_connections: false,
        borrowed: Default::default(),
        group: None,
        new_folders: Vec::new(),
        keeps_image_volumes: false,
        old_uploads: Default::default(),
        own_names: Vec::new(),
        image: None,
        command: vec!["bookinfo".to_owned(), "reviews".to_owned()],
        env: BTreeMap::from([("WEFT_EPOCH".to_owned(), "4".to_owned())]),
        hosts: vec![HostLine {
            address: ip("10.25.0.3"),
            names: vec!["closest.ratings".to_owned()],
        }],
        requests: Requests {
            cpu: Cpu::milli(250),
            memory: Bytes::new(64 << 20),
            ..Requests::default()
        },
        ports: vec![Port {
            name: "http".parse().expect("a name"),
            protocol: Protocol::Tcp,
            port: 80,
            target_port: 8080,
            follow: false,
        }],
        writers: Writers::One,
        runtime: Default::default(),
        secrets: Default::default(),
        existing_volumes: Vec::new(),
        has_completed: false,
        spread: None,
        pinned_image: None,
        volume_node: None,
        copies: Vec::new(),
    };
    let order = |epoch, want| Assignment {
        id: id(epoch),
        want,
        grace_ms: 5000,
        is_live: false,
        template_hash: None,
    };
    golden(
        "to_agent_assignments",
        &ToAgent::Assignments(Assignments {
            revision: (0, 41),
            list: vec![order(3, Want::Stop), order(4, Want::Run(Box::new(run)))],
            revoked: weft_identity::Revoked::default(),
            delete_volumes: vec![volume()],
            delete_copies: Default::default(),
            retirements: Default::default(),
            nodes: Default::default(),
            published: Vec::new(),
        }),
    );
    let table = Table {
        revision: Revision {
            incarnation: 0,
            index: 41,
        },
        mesh: Mesh {
            prefix6: "fd00:1:2::/48".parse().expect("a prefix"),
            prefix4: Some("10.16.0.0/12".parse().expect("a prefix")),
            seed: 5,
        },
        node: Node {
            number: 1,
            blocks4: vec!["10.16.0.0/27".parse().expect("a prefix")],
            carbon_g_kwh: None,
        },
        peers: Vec::new(),
        services: Vec::new(),
        egress: None,
        served: None,
    };
    let tables = BTreeMap::from([("edge-1".to_owned(), table)]);
    golden("to_agent_tables", &ToAgent::Tables(tables));
    let patch = TablePatch {
        revision: Revision {
            incarnation: 0,
            index: 42,
        },
        nodes: vec!["edge-1".to_owned()],
        services: vec![Service {
            name: id(0).service,
            ..Service::default()
        }],
    };
    golden("to_agent_patch", &ToAgent::Patch(patch));
    let patch = AssignmentPatch {
        applications: [id(3).application().to_owned()].into(),
        assignments: Assignments {
            list: vec![order(3, Want::Stop)],
            ..Assignments::default()
        },
    };
    golden("to_agent_reordered", &ToAgent::Reordered(patch));
}

#[test]
fn join_and_renewal_messages_have_golden_files() {
    let (request, chain) = ("a request".to_owned(), "a chain".to_owned());
    golden(
        "join_request",
        &JoinRequest {
            cluster: "edge".to_owned(),
            secret: "5".repeat(64),
            request: request.clone(),
        },
    );
    golden(
        "joined",
        &Joined {
            chain: chain.clone(),
            authorities: "authorities".to_owned(),
        },
    );
    golden(
        "node_request",
        &NodeRequest {
            node: "n1".to_owned(),
            request: request.clone(),
            is_renewable: false,
        },
    );
    golden(
        "renew_request",
        &RenewRequest {
            request,
            keeps_issue_time: false,
        },
    );
    golden("certificate", &Certificate { chain });
}

#[test]
fn watch_events_have_golden_files() {
    let key = "shop/bookinfo".to_owned();
    let item = Application {
        offline_since_ms: None,
        project: None,
        folder: None,
        completed: 0,
        name: key.clone(),
        generation: 2,
        services: vec!["shop/bookinfo/reviews-v1".to_owned()],
        wanted: 2,
        ready: 1,
        changed_ms: 1_700_000_000_000,
        updates: Vec::new(),
    };
    let revision = "1.41".parse().expect("a revision");
    let problem = Problem {
        error: "read too slowly".to_owned(),
        ..Problem::default()
    };
    let end = |from| WatchEvent::End {
        from,
        problem: problem.clone(),
    };
    golden(
        "watch_events",
        &vec![
            WatchEvent::Put {
                key: key.clone(),
                item,
            },
            WatchEvent::Delete { key },
            WatchEvent::Bookmark { revision },
            end(Some(revision)),
            end(None),
        ],
    );
}

#[test]
fn golden_declarations() {
    use serde_json::{from_value, json};
    let export = json!({
        "ports": [{ "name": "http", "protocol": "TCP", "port": 80, "target_port": 8080 }],
        "policies": ["closest"], "namespaces": ["bank"], "hosts": false,
        "pods": [{ "node": "n1", "endpoint": { "addr6": "fd00::1:0:2", "addr4": "10.16.0.2" }, "is_ready": true }],
    });
    let messages = json!([
        { "exports": { "services": { "shop/kubernetes/web": export }, "clients": { "shop": ["n1"] } } },
        { "goals": { "shop/site": { "version": "uid/2", "document": "{}" } } },
    ]);
    golden::<Vec<FromAgent>>(
        "from_agent_declared",
        &from_value(messages).expect("messages"),
    );
    let answered = json!([
        { "addresses": {
            "bank/kubernetes/web": { "Err": "not shared" },
            "shop/kubernetes/web": { "Ok": [{ "policy": "closest", "addr6": "fd00::1100:0:1:0:0", "addr4": "10.25.0.1" }] },
        }},
        { "goal_states": { "shop/site": {
            "version": "uid/2", "phase": "running", "message": "", "ready": 1, "wanted": 1, "clusters": ["paris"],
        }}},
    ]);
    golden::<Vec<ToAgent>>(
        "to_agent_declared",
        &from_value(answered).expect("messages"),
    );
}

#[test]
fn golden_worker_stream() {
    use control_api::worker::{FromWorker, ToWorker};
    use serde_json::{from_value, json};
    let status = json!({
        "node": "pi", "state": { "completed": 1 }, "life": 2, "reason": "exited with code 1",
        "families": { "v4": true, "v6": true },
    });
    let report = json!({
        "capacity": Requests::default(), "host": { "arch": "arm64" }, "has_stale": false, "volumes": [],
        "instances": [{ "id": id(41), "attempt": 3, "fence_grace_ms": 5000, "status": status }],
    });
    let messages = json!([
        { "hello": { "version": "0.2.0", "id": "a1", "boot": "b2", "process": 7, "last_attempt": 3, "report": report } },
        { "renew": { "sequence": 1 } },
        { "usage": [[id(41), 250]] },
    ]);
    golden::<Vec<FromWorker>>("from_worker", &from_value(messages).expect("messages"));
    let answered = json!([
        { "orders": { "instances": [
            { "id": id(40), "attempt": 2, "want": { "stop": { "grace_ms": 30000 } } },
            { "id": id(41), "attempt": 3, "fence_grace_ms": 5000, "want": "keep" },
        ]}},
        { "granted": { "sequence": 1, "left_ms": 8000 } },
        { "refused": { "reason": "node pi was removed", "is_displaced": true } },
    ]);
    golden::<Vec<ToWorker>>("to_worker", &from_value(answered).expect("messages"));
}

#[test]
fn copies_of_volumes() {
    use control_model::{
        copy::{Aside, CopyFacts, Mark, Stamp},
        copy_order::{CopyOrder, Expected, Retirement},
    };
    let stamp = Stamp {
        id: 7,
        generation: 3,
        replaces: vec![(5, 2)],
    };
    let facts = CopyFacts {
        stamp: Some(stamp.clone()),
        mark: Some(Mark::Locked(12)),
        aside: Some(Aside::Before {
            name: volume().name,
            number: 9,
        }),
        used_s: Some(1_700_000_000),
        is_terminating: true,
    };
    let order = CopyOrder {
        volume: volume(),
        stamp,
        expected: Expected::Generation(2),
        transfer: Some(9),
    };
    let retirement = Retirement::Mark {
        volume: volume(),
        id: 5,
        number: 10,
    };
    golden("copy_facts", &facts);
    golden("copy_order", &order);
    golden("retirement", &retirement);
}
