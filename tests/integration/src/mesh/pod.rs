//! Pods: attached by the CNI plugin or not, and most with a primary interface as every Kubernetes pod has one.
//!
//! ```text
//!  pod  eth0  10.244.C.K/32, 2001:db8:f4:C::K/128 ── pK  10.244.C.1, 2001:db8:f4:C::1  node
//!       default via 10.244.C.1, 2001:db8:f4:C::1
//! ```

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Deref,
    sync::Mutex,
};

use netmanager_api::table::{Backend, BackendState, Service};

use super::{
    Attachment, Node, nth,
    service::{TARGET_DNS, TARGET_HTTP, service},
};
use crate::{Netns, topology, traffic::Server};

/// A pod's namespace, and the servers in it.
#[derive(Debug)]
pub struct Sandbox {
    servers: Mutex<Vec<Server>>,
    pub netns: Netns,
}

impl Sandbox {
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            servers: Mutex::default(),
            netns: Netns::new(name).unwrap(),
        }
    }

    /// Serves as `name` at the targets of [`super::service::service`], until the pod is dropped.
    ///
    /// # Panics
    /// When it serves already.
    pub fn serve(&self, name: &str) {
        self.serve_at(name, &[TARGET_HTTP], &[TARGET_DNS]);
    }

    /// Serves as `name` at these ports, until the pod is dropped.
    ///
    /// # Panics
    /// When a port is taken.
    pub fn serve_at(&self, name: &str, tcp: &[u16], udp: &[u16]) {
        let server = Server::start(&self.netns, name, tcp, udp).unwrap();
        self.servers.lock().unwrap().push(server);
    }

    /// Ends all servers and their connections.
    pub fn stop_serving(&self) {
        self.servers.lock().unwrap().clear();
    }
}

/// A namespace with a default route through its node, and nothing of Weft's.
#[derive(Debug)]
pub struct PlainPod {
    sandbox: Sandbox,
    /// The primary interface's addresses.
    pub primary: [IpAddr; 2],
    /// The node's end of the primary interface.
    pub primary_link: String,
}

impl Deref for PlainPod {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}

impl PlainPod {
    pub(super) fn new(node: &Node, name: &str) -> Self {
        let sandbox = Sandbox::new(name);
        let netns = &sandbox.netns;
        let (cluster, number) = (node.pods, node.next_pod());
        let link = format!("p{number}");
        topology::veth(netns, "eth0", &node.netns, &link).unwrap();
        let gateway4 = Ipv4Addr::new(10, 244, cluster as u8, 1);
        let own4 = nth(gateway4, number);
        let host6 = |host| Ipv6Addr::new(0x2001, 0xdb8, 0xf4, cluster as u16, 0, 0, 0, host);
        let (gateway6, own6) = (host6(1), host6(number as u16 + 1));
        node.netns
            .ip_batch(&[
                format!("address add {gateway4}/32 dev {link}"),
                format!("address add {gateway6}/128 dev {link} nodad"),
                format!("route add {own4}/32 dev {link}"),
                format!("route add {own6}/128 dev {link}"),
                // As under Calico: a late reply to a deleted pod does not take the default route.
                format!("route add blackhole {own4}/32 metric 4096"),
                format!("route add blackhole {own6}/128 metric 4096"),
            ])
            .unwrap();
        netns
            .ip_batch(&[
                format!("address add {own4}/32 dev eth0"),
                format!("address add {own6}/128 dev eth0 nodad"),
                format!("route add {gateway4}/32 dev eth0"),
                format!("route add {gateway6}/128 dev eth0"),
                format!("route add default via {gateway4} dev eth0"),
                format!("route add default via {gateway6} dev eth0"),
            ])
            .unwrap();
        Self {
            sandbox,
            primary: [own4.into(), own6.into()],
            primary_link: link,
        }
    }
}

/// A pod whose only interface is in the mesh, so that its node needs neither forwarding nor addresses of its own.
pub type BarePod = Pod<Sandbox>;

/// A pod that is attached to the mesh.
#[derive(Debug)]
pub struct Pod<P = PlainPod> {
    pub plain: P,
    pub attachment: Attachment,
    /// Its IPv4 address in the mesh.
    pub addr4: Ipv4Addr,
    /// Its IPv6 address in the mesh.
    pub addr6: Ipv6Addr,
    /// The MAC address of `net1`.
    pub mac: [u8; 6],
    /// The node's end of `net1`.
    pub host_link: String,
    /// The node's end's MAC address.
    pub host_mac: [u8; 6],
}

impl<P> Deref for Pod<P> {
    type Target = P;

    fn deref(&self) -> &P {
        &self.plain
    }
}

impl Node {
    /// Attaches a new pod with a primary interface and these `CNI_ARGS`.
    #[must_use]
    pub fn pod(&self, name: &str, args: &str) -> Pod {
        let plain = PlainPod::new(self, name);
        Pod::new(self.add(&plain.netns, args), plain)
    }

    /// Attaches a new pod without a primary interface.
    pub fn attach(&self, name: &str) -> BarePod {
        let sandbox = Sandbox::new(name);
        Pod::new(self.add(&sandbox.netns, ""), sandbox)
    }

    /// Attaches a new pod that answers with its name.
    #[must_use]
    pub fn server(&self, name: &str) -> BarePod {
        let pod = self.attach(name);
        pod.serve(name);
        pod
    }
}

impl<P> Pod<P> {
    fn new(attachment: Attachment, plain: P) -> Self {
        let interfaces = &attachment.result["interfaces"];
        let mac = |index: usize| parse_mac(interfaces[index]["mac"].as_str().unwrap());
        Self {
            addr4: attachment.addr4.unwrap(),
            addr6: attachment.addr6,
            mac: mac(1),
            host_link: interfaces[0]["name"].as_str().unwrap().to_owned(),
            host_mac: mac(0),
            attachment,
            plain,
        }
    }

    /// Both addresses in the mesh.
    #[must_use]
    pub fn addresses(&self) -> [IpAddr; 2] {
        [self.addr4.into(), self.addr6.into()]
    }

    /// Service `number` with this pod as its only backend.
    #[must_use]
    pub fn service(&self, number: u32) -> Service {
        service(number, vec![self.backend(0, BackendState::Ready)])
    }

    /// This pod as a backend of a table.
    #[must_use]
    pub fn backend(&self, instance: u32, state: BackendState) -> Backend {
        self.attachment.backend(instance, state)
    }
}

fn parse_mac(text: &str) -> [u8; 6] {
    let octets: Vec<u8> = text
        .split(':')
        .map(|octet| u8::from_str_radix(octet, 16).unwrap())
        .collect();
    octets.try_into().unwrap()
}
