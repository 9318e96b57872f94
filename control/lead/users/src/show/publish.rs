//! The ports of a service as the API shows them.

use control_api::publish::PublishedPort;
use control_model::name::ServiceName;
use control_state::{
    base::KnowledgeBase,
    publish::{PortState, port_states},
};

use super::word;

pub(super) fn ports(base: &KnowledgeBase, service: &ServiceName) -> Vec<PublishedPort> {
    let shown = |state: PortState<'_>| PublishedPort {
        protocol: word(state.port.protocol),
        port: state.port.port,
        vip_port: state.port.vip_port,
        cluster: state.cluster.to_string(),
        addresses: state.addresses.into_iter().collect(),
        errors: state.errors,
    };
    port_states(base, service).into_iter().map(shown).collect()
}
