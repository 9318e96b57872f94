//! Generates the client and server of the agent stream from its description; messages are our own serde types.
fn main() {
    if std::env::var_os("CARGO_FEATURE_STREAM").is_none() {
        return;
    }
    let follow = tonic_build::manual::Method::builder()
        .name("follow")
        .route_name("Follow")
        .input_type("crate::stream::FromNode")
        .output_type("crate::stream::ToNode")
        .codec_path("crate::codec::JsonCodec")
        .client_streaming()
        .server_streaming()
        .build();
    let nodes = tonic_build::manual::Service::builder()
        .name("NodeDoor")
        .package("weft.node.v1")
        .comment("An agent's service for the NetManagers of its cluster.")
        .method(follow)
        .build();
    let enrol = tonic_build::manual::Method::builder()
        .name("enrol")
        .route_name("Enrol")
        .input_type("crate::enrol::EnrolRequest")
        .output_type("crate::enrol::Enrolled")
        .codec_path("crate::codec::JsonCodec")
        .build();
    let enrolment = tonic_build::manual::Service::builder()
        .name("EnrolDoor")
        .package("weft.node.v1")
        .comment("An agent's service for nodes that have no certificate yet.")
        .method(enrol)
        .build();
    tonic_build::manual::Builder::new().compile(&[nodes, enrolment]);
}
