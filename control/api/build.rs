//! Generates the clients and servers of the leads' gRPC services. The messages are our own serde types.
fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let follow = tonic_build::manual::Method::builder()
        .name("follow")
        .route_name("Follow")
        .input_type("crate::stream::FromAgent")
        .output_type("crate::stream::ToAgent")
        .codec_path("netmanager_api::codec::JsonCodec")
        .client_streaming()
        .server_streaming()
        .build();
    let agents = tonic_build::manual::Service::builder()
        .name("LeadDoor")
        .package("weft.agent.v1")
        .comment("A lead's service for the agents of the mesh.")
        .method(follow)
        .build();
    let renew = tonic_build::manual::Method::builder()
        .name("renew")
        .route_name("Renew")
        .input_type("crate::join::RenewRequest")
        .output_type("crate::join::Certificate")
        .codec_path("netmanager_api::codec::JsonCodec")
        .build();
    let sign_node = tonic_build::manual::Method::builder()
        .name("sign_node")
        .route_name("SignNode")
        .input_type("crate::join::NodeRequest")
        .output_type("crate::join::Certificate")
        .codec_path("netmanager_api::codec::JsonCodec")
        .build();
    let renewals = tonic_build::manual::Service::builder()
        .name("RenewDoor")
        .package("weft.agent.v1")
        .comment("A lead's service for agents whose certificate expires, and for their nodes.")
        .method(renew)
        .method(sign_node)
        .build();
    let join = tonic_build::manual::Method::builder()
        .name("join")
        .route_name("Join")
        .input_type("crate::join::JoinRequest")
        .output_type("crate::join::Joined")
        .codec_path("netmanager_api::codec::JsonCodec")
        .build();
    let unary = |name: &str, route: &str, input: &str, output: &str| {
        tonic_build::manual::Method::builder()
            .name(name)
            .route_name(route)
            .input_type(format!("crate::join::{input}"))
            .output_type(format!("crate::join::{output}"))
            .codec_path("netmanager_api::codec::JsonCodec")
            .build()
    };
    let membership = tonic_build::manual::Service::builder()
        .name("Membership")
        .package("weft.host.v1")
        .comment("A lead's service for nodes on hosts.")
        .method(unary("renew", "Renew", "RenewRequest", "Certificate"))
        .method(unary("status", "Status", "StatusRequest", "NodeStatus"))
        .method(unary("locate", "Locate", "LocateRequest", "AgentLocation"))
        .build();
    tonic_build::manual::Builder::new().compile(&[membership]);
    let joins = tonic_build::manual::Service::builder()
        .name("JoinDoor")
        .package("weft.join.v1")
        .comment("A lead's service for clusters and hosts that join by a token.")
        .method(join)
        .method(unary("join_node", "JoinNode", "NodeJoinRequest", "Joined"))
        .method(unary("unseal", "Unseal", "UnsealRequest", "Sealed"))
        .build();
    let call = |name: &str, route: &str| {
        tonic_build::manual::Method::builder()
            .name(name)
            .route_name(route)
            .input_type("crate::call::Frame")
            .output_type("crate::call::Frame")
            .codec_path("crate::call::FrameCodec")
            .client_streaming()
            .server_streaming()
            .build()
    };
    let calls = tonic_build::manual::Service::builder()
        .name("CallDoor")
        .package("weft.agent.v1")
        .comment("A lead's service for agents that answer a call.")
        .method(call("answer", "Answer"))
        .build();
    let relays = tonic_build::manual::Service::builder()
        .name("RelayDoor")
        .package("weft.lead.v1")
        .comment("A lead's service for the calls that other leads were asked for.")
        .method(call("relay", "Relay"))
        .build();
    let work = tonic_build::manual::Method::builder()
        .name("follow")
        .route_name("Follow")
        .input_type("crate::worker::FromWorker")
        .output_type("crate::worker::ToWorker")
        .codec_path("netmanager_api::codec::JsonCodec")
        .client_streaming()
        .server_streaming()
        .build();
    let workers = tonic_build::manual::Service::builder()
        .name("Workers")
        .package("weft.worker.v1")
        .comment("An agent's service for the workers of its cluster.")
        .method(work)
        .build();
    tonic_build::manual::Builder::new().compile(&[workers]);
    let announce = tonic_build::manual::Method::builder()
        .name("announce")
        .route_name("Announce")
        .input_type("crate::announce::Announcement")
        .output_type("crate::announce::Revocations")
        .codec_path("netmanager_api::codec::JsonCodec")
        .client_streaming()
        .server_streaming()
        .build();
    let registry = tonic_build::manual::Service::builder()
        .name("Registry")
        .package("weft.relay.v1")
        .comment("A lead's service for relays that run alone.")
        .method(announce)
        .build();
    tonic_build::manual::Builder::new()
        .compile(&[agents, renewals, joins, calls, relays, registry]);
}
