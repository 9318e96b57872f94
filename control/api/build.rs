//! Generates the clients and servers of the leads' gRPC services. The messages are our own serde types.

use tonic_build::manual::{Builder, Method, MethodBuilder, Service};

/// A method whose messages are JSON. The types' paths begin at the crate's root.
fn method(name: &str, route: &str, input: &str, output: &str) -> MethodBuilder {
    Method::builder()
        .name(name)
        .route_name(route)
        .input_type(format!("crate::{input}"))
        .output_type(format!("crate::{output}"))
        .codec_path("netmanager_api::codec::JsonCodec")
}

/// One request and one response, both of the module `join`.
fn unary(name: &str, route: &str, input: &str, output: &str) -> Method {
    let (input, output) = (format!("join::{input}"), format!("join::{output}"));
    method(name, route, &input, &output).build()
}

fn stream(name: &str, route: &str, input: &str, output: &str) -> Method {
    let method = method(name, route, input, output);
    method.client_streaming().server_streaming().build()
}

/// A stream of a call's frames in each direction.
fn call(name: &str, route: &str) -> Method {
    let method = method(name, route, "call::Frame", "call::Frame");
    let method = method.codec_path("crate::call::FrameCodec");
    method.client_streaming().server_streaming().build()
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let agents = Service::builder()
        .name("LeadDoor")
        .package("weft.agent.v1")
        .comment("A lead's service for the agents of the mesh.")
        .method(stream(
            "follow",
            "Follow",
            "stream::FromAgent",
            "stream::ToAgent",
        ))
        .build();
    let renewals = Service::builder()
        .name("RenewDoor")
        .package("weft.agent.v1")
        .comment("A lead's service for agents whose certificate expires, and for their nodes.")
        .method(unary("renew", "Renew", "RenewRequest", "Certificate"))
        .method(unary("sign_node", "SignNode", "NodeRequest", "Certificate"))
        .build();
    let membership = Service::builder()
        .name("Membership")
        .package("weft.host.v1")
        .comment("A lead's service for nodes on hosts.")
        .method(unary("renew", "Renew", "RenewRequest", "Certificate"))
        .method(unary("status", "Status", "StatusRequest", "NodeStatus"))
        .method(unary("locate", "Locate", "LocateRequest", "AgentLocation"))
        .build();
    Builder::new().compile(&[membership]);
    let joins = Service::builder()
        .name("JoinDoor")
        .package("weft.join.v1")
        .comment("A lead's service for clusters and hosts that join by a token.")
        .method(unary("join", "Join", "JoinRequest", "Joined"))
        .method(unary("join_node", "JoinNode", "NodeJoinRequest", "Joined"))
        .method(unary("unseal", "Unseal", "UnsealRequest", "Sealed"))
        .build();
    let calls = Service::builder()
        .name("CallDoor")
        .package("weft.agent.v1")
        .comment("A lead's service for agents that answer a call.")
        .method(call("answer", "Answer"))
        .build();
    let relays = Service::builder()
        .name("RelayDoor")
        .package("weft.lead.v1")
        .comment("A lead's service for the calls that other leads were asked for.")
        .method(call("relay", "Relay"))
        .build();
    let workers = Service::builder()
        .name("Workers")
        .package("weft.worker.v1")
        .comment("An agent's service for the workers of its cluster.")
        .method(stream(
            "follow",
            "Follow",
            "worker::FromWorker",
            "worker::ToWorker",
        ))
        .build();
    Builder::new().compile(&[workers]);
    let registry = Service::builder()
        .name("Registry")
        .package("weft.relay.v1")
        .comment("A lead's service for relays that run alone.")
        .method(stream(
            "announce",
            "Announce",
            "announce::Announcement",
            "announce::Revocations",
        ))
        .build();
    Builder::new().compile(&[agents, renewals, joins, calls, relays, registry]);
}
