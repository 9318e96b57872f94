//! A node's traffic outside the mesh: the instances' egress, and published ports.
//!
//! ```text
//!  instance ─ eth0 ═veth═ wfo… ─ [tc filter] ─ forward, masquerade ─> uplink
//!  client ─> any address of the node:PORT ─ DNAT to the VIP, masquerade ─> node endpoint ─> mesh
//! ```
//!
//! The kernel carries both, so they outlive the agent. nftables only opens paths. The tc filters of each link keep an
//! instance from the mesh, the host's loopback and other instances, and they hold without any rule set.
//!
//! One thread per node lives in the node's network namespace and makes the kernel match the [`state`]. It changes
//! nothing while there is neither an instance nor a port, and undoes everything after the last one.

mod conntrack;
mod events;
mod filter;
mod firewall;
mod forwarding;
mod host;
mod kernel;
mod mount;
mod node;
mod port_relays;
mod ports;
mod program;
pub(crate) mod relay;
mod resolver;
mod ruleset;
mod session;
mod state;
mod taken;
mod veth;

use std::{
    collections::BTreeSet,
    io,
    sync::{Mutex, PoisonError, mpsc::sync_channel},
    thread::{self, JoinHandle},
};

use control_model::{
    goal::{publish::Locality, runtime::Egress},
    publish::{PortStatus, Publication},
};
use tokio::sync::{mpsc, watch};

pub use self::{
    mount::mount_resolv_conf, node::Settings, port_relays::PortRelays, state::Instance,
};
use self::{
    node::{Node, Order},
    session::Warnings,
};
pub(crate) use self::{
    program::run_nft,
    resolver::{CONTAINER_RESOLVER, container_file, servers as name_servers},
    state::Server,
    veth::GATEWAY,
};

/// The handle of a node's thread.
#[derive(Debug)]
pub struct Network {
    egress: Egress,
    orders: mpsc::UnboundedSender<Order>,
    warnings: watch::Receiver<Warnings>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The services that have a port with `local`.
    local: Mutex<BTreeSet<String>>,
}

impl Network {
    /// Takes over the instances and ports of the state file. `on_ports` gets every change of the ports' statuses.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(
        settings: Settings,
        on_ports: impl Fn(Vec<PortStatus>) + Send + 'static,
    ) -> io::Result<Self> {
        let egress = settings.egress;
        let (orders, received) = mpsc::unbounded_channel();
        let (warn, warnings) = watch::channel(Warnings::new());
        let (started, has_started) = sync_channel(1);
        let thread = thread::Builder::new().name("network".to_owned());
        // The caller may be in a runtime, where another one cannot be dropped.
        let thread = thread.spawn(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            match runtime.enable_all().build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(()));
                    runtime.block_on(Node::load(settings, warn, Box::new(on_ports)).run(received));
                }
                Err(error) => _ = started.send(Err(error)),
            }
        })?;
        has_started.recv().map_err(io::Error::other)??;
        Ok(Self {
            egress,
            orders,
            warnings,
            thread: Mutex::new(Some(thread)),
            local: Mutex::default(),
        })
    }

    /// Writes an instance's resolv.conf and opens its egress, unless `egress` or the settings close it. A failure
    /// becomes a [`Network::warning`] and is retried.
    pub fn attach(&self, pod: &str, instance: Instance, egress: Egress) {
        if egress.is_host() && self.egress.is_host() {
            let (done, is_done) = sync_channel(1);
            let _ = self.orders.send(Order::Attach {
                pod: pod.to_owned(),
                instance,
                done,
            });
            let _ = is_done.recv();
        } else if let Err(error) = resolver::write_for(&instance, resolver::NO_EGRESS) {
            tracing::warn!(pod, %error, "failed to write an instance's resolv.conf");
        }
    }

    /// Removes an instance's egress, if it has one.
    pub fn detach(&self, pod: &str) {
        let (done, is_done) = sync_channel(1);
        let pod = pod.to_owned();
        let _ = self.orders.send(Order::Detach { pod, done });
        let _ = is_done.recv();
    }

    /// The reason why an instance lacks the egress that it should have.
    #[must_use]
    pub fn warning(&self, pod: &str) -> Option<String> {
        self.warnings.borrow().get(pod).cloned()
    }

    /// Opens these ports and closes all others. Until the first call, those of the state file stay open.
    pub fn publish(&self, ports: &[Publication]) {
        let local = ports.iter().filter(|it| it.reach.local != Locality::Any);
        *self.local.lock().unwrap_or_else(PoisonError::into_inner) =
            local.map(|it| it.service.clone()).collect();
        let _ = self.orders.send(Order::Publish(ports.to_vec()));
    }

    pub(crate) fn has_local_port(&self, service: &str) -> bool {
        self.local
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(service)
    }

    /// Replaces the ports at which an instance takes visitors directly.
    pub(crate) fn serve(&self, pod: &str, server: Server) {
        let _ = self.orders.send(Order::Serve(pod.to_owned(), server));
    }

    /// Ends the thread and releases its sockets. The kernel goes on forwarding.
    pub fn close(&self) {
        let _ = self.orders.send(Order::Close);
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(
                help = "this is a bug: restart the daemon, and report it (diagnose.md)",
                "the thread that manages egress and published ports panicked"
            );
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.close();
    }
}
