//! Published ports by relays alone, for a Kubernetes node, whose packet filter is not Weft's to change.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{Ipv6Addr, SocketAddr, SocketAddrV6},
    sync::Arc,
};

use control_model::{goal::Protocol, publish::Publication};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Semaphore;

use super::relay::{self, Relay};

#[derive(Debug)]
pub struct PortRelays {
    relays: BTreeMap<(Protocol, u16), Relay>,
    slots: Arc<Semaphore>,
}

impl PortRelays {
    /// Raises the process's limit of open files, which containerd 2 sets to 1,024.
    pub fn open() -> io::Result<Self> {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )?;
        Ok(Self {
            relays: BTreeMap::new(),
            slots: relay::slots(),
        })
    }

    /// Relays these ports of the node, and closes the others.
    pub fn set(&mut self, ports: &BTreeMap<u16, Publication>) -> io::Result<()> {
        self.relays.retain(|(protocol, port), _| {
            ports.get(port).is_some_and(|it| it.protocol == *protocol)
        });
        for (&port, published) in ports {
            let relay = match self.relays.entry((published.protocol, port)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => {
                    let address = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0);
                    let relay =
                        Relay::bind(published.protocol, address, |_| false, self.slots.clone());
                    free.insert(relay.map_err(|error| {
                        io::Error::new(
                            error.kind(),
                            format!("failed to bind port {port} of the node: {error}"),
                        )
                    })?)
                }
            };
            let vips = published.with_one_vip().vips.into_iter();
            relay.set_targets(
                vips.map(|it| SocketAddr::new(it, published.vip_port))
                    .collect(),
            );
        }
        Ok(())
    }
}
