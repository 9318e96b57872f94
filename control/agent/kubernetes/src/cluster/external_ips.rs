//! A Node's public addresses, at which other nodes try its tunnel: those of its annotation, then its ExternalIPs.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;

use super::annotations;
use crate::api::writes::{Kind, Object};

/// Limit of one node's addresses. They come first among its candidates, and must leave room for its own.
const MAX_ADDRESSES: usize = 4;

#[derive(Clone, Debug)]
pub(crate) struct PublicAddresses {
    pub(crate) addresses: Vec<IpAddr>,
    /// The Node and the first mistake in its annotations.
    pub(crate) mistake: Option<(Object, String)>,
}

impl PublicAddresses {
    pub(crate) fn of(node: &Node) -> Self {
        let (annotated, mistake) = annotations::public_addresses(&node.metadata);
        let listed = node
            .status
            .iter()
            .flat_map(|it| it.addresses.iter().flatten());
        let external = listed
            .filter(|it| it.type_ == "ExternalIP")
            .filter_map(|it| it.address.parse().ok());
        let mut addresses = Vec::new();
        for address in annotated.into_iter().chain(external) {
            if addresses.len() < MAX_ADDRESSES && !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Self {
            addresses,
            mistake: mistake.map(|it| (Object::of(Kind::Node, &node.metadata), it)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kube::runtime::watcher::Event;
    use serde_json::json;

    use super::{super::observed, *};

    fn node(external: &[&str], annotations: &[(&str, &str)]) -> Node {
        let mut addresses = vec![
            json!({ "type": "InternalIP", "address": "10.0.0.1" }),
            json!({ "type": "ExternalDNS", "address": "n1.example" }),
        ];
        let external = external.iter();
        addresses.extend(external.map(|it| json!({ "type": "ExternalIP", "address": it })));
        let annotations: BTreeMap<_, _> = annotations.iter().copied().collect();
        serde_json::from_value(json!({
            "metadata": { "name": "n1", "annotations": annotations },
            "status": { "addresses": addresses },
        }))
        .unwrap()
    }

    fn parsed(addresses: &[&str]) -> Vec<IpAddr> {
        addresses.iter().map(|it| it.parse().unwrap()).collect()
    }

    #[test]
    fn the_annotation_comes_first_and_the_list_is_short_and_without_repeats() {
        let annotation = [(annotations::PUBLIC_ADDRESS, "192.0.2.9, 2001:db8::9")];
        let external = ["192.0.2.9", "junk", "192.0.2.1", "2001:db8::1", "192.0.2.2"];
        let public = PublicAddresses::of(&node(&external, &annotation));
        let want = ["192.0.2.9", "2001:db8::9", "192.0.2.1", "2001:db8::1"];
        assert_eq!(public.addresses, parsed(&want));
        assert_eq!(public.mistake, None);
    }

    #[test]
    fn a_wrong_annotation_is_named_and_the_external_ip_stays() {
        let key = annotations::PUBLIC_ADDRESS;
        for (annotation, wanted) in [
            ((key, "router.example"), "\"router.example\" is no"),
            ((key, "192.0.2.9:27460"), "without a port"),
            ((key, "127.0.0.1"), "\"127.0.0.1\" is no"),
            ((key, "::"), "\"::\" is no"),
            (("weft.dev/public-ip", "192.0.2.9"), key),
        ] {
            let public = PublicAddresses::of(&node(&["192.0.2.1"], &[annotation]));
            assert_eq!(public.addresses, parsed(&["192.0.2.1"]));
            let (object, mistake) = public.mistake.unwrap();
            assert_eq!((object.kind, object.name.as_str()), (Kind::Node, "n1"));
            assert!(mistake.contains(wanted), "{mistake}");
        }
    }

    #[test]
    fn the_addresses_follow_the_node() {
        let mut nodes = observed::Mirror::default();
        for (event, want) in [
            (Event::Apply(node(&["192.0.2.1"], &[])), Some("192.0.2.1")),
            (Event::Apply(node(&[], &[])), None),
            (Event::Apply(node(&["192.0.2.2"], &[])), Some("192.0.2.2")),
            (Event::Delete(node(&["192.0.2.2"], &[])), None),
        ] {
            nodes.take(event, observed::node);
            let want = want.map(|it| ("n1".to_owned(), parsed(&[it])));
            assert_eq!(observed::external_ips(&nodes), want.into_iter().collect());
        }
    }
}
