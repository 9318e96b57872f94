//! Takes released endpoints out of the node's table, without waiting for the agent.

use std::{collections::BTreeSet, net::Ipv6Addr, sync::Arc};

use netmanager_api::table::{Backend, Table};

use crate::attachments::Attachments;

/// The table without the backends whose endpoint this node has released. Endpoint numbers are never reused, so none of
/// them can return.
pub(super) fn without_departed(table: &Arc<Table>, attachments: &Attachments) -> Arc<Table> {
    let attached: BTreeSet<Ipv6Addr> = attachments.iter().map(|it| it.addr6).collect();
    let has_left = |backend: &Backend| {
        backend.node == table.node.number
            && attachments.has_given(backend.addr6.to_bits() as u32)
            && !attached.contains(&backend.addr6)
    };
    let mut backends = table.services.iter().flat_map(|it| &it.backends);
    if !backends.any(has_left) {
        return table.clone();
    }
    let mut kept = Table::clone(table);
    for service in &mut kept.services {
        service.backends.retain(|it| !has_left(it));
    }
    Arc::new(kept)
}

#[cfg(test)]
mod tests {
    use netmanager_api::{
        cni::{AttachmentKey, PodRef, Reserve},
        table::{BackendState, Mesh, Node, Revision, Service},
    };

    use super::*;

    fn backend(node: u32, endpoint: u32) -> Backend {
        let place = (u128::from(node) << 32) | u128::from(endpoint);
        Backend {
            instance: endpoint,
            epoch: 1,
            node,
            addr6: Ipv6Addr::from_bits((0xfd12_3456_789a << 80) | place),
            addr4: None,
            state: BackendState::Ready,
            unready: false,
            ports: None,
        }
    }

    fn table(backends: Vec<Backend>) -> Arc<Table> {
        Arc::new(Table {
            revision: Revision::default(),
            mesh: Mesh {
                prefix6: "fd12:3456:789a::/48".parse().unwrap(),
                prefix4: None,
                seed: 7,
            },
            node: Node {
                number: 1,
                blocks4: Vec::new(),
                carbon_g_kwh: None,
            },
            peers: Vec::new(),
            services: vec![Service {
                name: "default/shop/web".into(),
                number: 5,
                backends,
                ..Service::default()
            }],
            egress: None,
            served: None,
        })
    }

    #[test]
    fn only_an_endpoint_that_this_node_released_leaves_the_table() {
        let all = table(vec![backend(1, 2), backend(1, 3), backend(2, 2)]);
        let mut attachments = Attachments::default();
        let keys = ["first", "second"].map(|name| {
            let request = Reserve {
                key: AttachmentKey {
                    network: "weft".into(),
                    container_id: name.into(),
                    ifname: "net1".into(),
                },
                netns: String::new(),
                pod: PodRef::default(),
                instance: None,
                mac: None,
            };
            attachments.reserve(&request, &all, 0).unwrap();
            assert!(Arc::ptr_eq(&without_departed(&all, &attachments), &all));
            request.key
        });
        attachments.release(&keys[0], 0).unwrap();
        assert_eq!(
            without_departed(&all, &attachments),
            table(vec![backend(1, 3), backend(2, 2)])
        );
    }
}
