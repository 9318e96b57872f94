//! Makes one network namespace match the state.
//!
//! Each step comes before the one that it guards: the state file, the rule set, forwarding, the links.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    time::{Duration, Instant},
};

use control_model::publish::Publication;

use super::{
    conntrack::Change,
    events::Events,
    firewall::{self, Blocked, Traffic},
    host::Host,
    kernel::{Netlink, set_sysctl},
    mount,
    ports::Ports,
    resolver::{self, DnsRelay, Resolver},
    ruleset::{self, Redirect, Table},
    state::{State, Store},
    veth::{self, Veth},
};

/// Finds the changes that send no event: legacy iptables, and another holder of a taken port.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Without legacy iptables, rules are checked on events, and this often. A check runs several programs.
const RULES_INTERVAL: Duration = Duration::from_secs(300);

/// The reasons why instances have no egress, by pod name.
pub(super) type Warnings = BTreeMap<String, String>;

/// The things that do not work.
#[derive(Debug, Default)]
pub(super) struct Failures {
    pub(super) instances: Warnings,
    pub(super) ports: BTreeMap<Publication, String>,
}

/// The sockets in a namespace, and what has been written to it.
#[derive(Debug)]
pub(super) struct Session {
    netlink: Netlink,
    routing_events: Events,
    nftables_events: Events,
    next_resync: Instant,
    next_rules_check: Instant,
    /// The rules may have been changed by others since they were checked.
    has_unchecked_rules: bool,
    table: Table,
    routing_error: Option<String>,
    redirects: Vec<Redirect>,
    firewalls: Option<(Traffic, Blocked)>,
    ports: Ports,
    links: BTreeMap<String, Veth>,
    resolver: Resolver,
    dns_relay: Option<DnsRelay>,
    /// The text of each instance's resolv.conf.
    resolv_confs: BTreeMap<String, String>,
    host_file_version: Option<(u64, i64, i64)>,
}

impl Session {
    /// Works on the calling thread's namespace.
    pub(super) fn open(taken_file: &Path) -> io::Result<Self> {
        Ok(Self {
            netlink: Netlink::open()?,
            routing_events: Events::of_routing(),
            nftables_events: Events::of_nftables(),
            next_resync: Instant::now() + RESYNC_INTERVAL,
            next_rules_check: Instant::now() + RULES_INTERVAL,
            has_unchecked_rules: false,
            table: Table::default(),
            routing_error: None,
            redirects: Vec::new(),
            firewalls: None,
            ports: Ports::new(taken_file),
            links: BTreeMap::new(),
            resolver: Resolver::default(),
            dns_relay: None,
            resolv_confs: BTreeMap::new(),
            host_file_version: None,
        })
    }

    /// Waits until the kernel announces a change.
    pub(super) async fn changed(&self) {
        tokio::select! {
            () = self.routing_events.arrived() => {}
            () = self.nftables_events.arrived() => {}
        }
    }

    /// Takes note of changes around it; true if they call for a [`Session::sync`].
    pub(super) fn poll(&mut self, state: &State, netns: Option<&Path>) -> bool {
        let version = mount::host_file_version();
        if std::mem::replace(&mut self.host_file_version, version) != version {
            mount::restore(state.instances.values());
        }
        if Instant::now() >= self.next_resync {
            self.next_resync = Instant::now() + RESYNC_INTERVAL;
            self.has_unchecked_rules |= Instant::now() >= self.next_rules_check
                || ["ip", "ip6"].into_iter().any(firewall::has_legacy_filter);
            self.ports.forget_holders();
        }
        self.has_unchecked_rules |= self.nftables_events.drain();
        let resolver = Resolver::read(netns);
        let has_new_resolver = resolver != self.resolver;
        self.resolver = resolver;
        self.routing_events.drain() || self.has_unchecked_rules || has_new_resolver
    }

    pub(super) async fn sync(&mut self, store: &mut Store) -> io::Result<Failures> {
        let host = Host::read(&self.netlink.handle).await?;
        store.state.update(&host);
        store.state.forwarding.plan(&host);
        store.save()?;
        let state = &store.state;
        if std::mem::take(&mut self.has_unchecked_rules) {
            self.next_rules_check = Instant::now() + RULES_INTERVAL;
            self.table.verify().await;
            self.firewalls = None;
        }
        let mut reassigned = self.remove_links(state, &host).await?;
        let redirects = self.bind_sockets(state, &host)?;
        let chains = ruleset::render(&host, state, &redirects);
        let written = self.table.ensure(chains).await;
        let is_rewritten = matches!(written, Ok(true));
        let has_table = written.is_ok();
        let routing = written.and_then(|_| state.forwarding.apply(&host));
        let routing = routing.and_then(|()| allow_localhost(state));

        let error = routing.as_ref().err().map(io::Error::to_string);
        if let Some(error) = error
            .as_ref()
            .filter(|it| Some(*it) != self.routing_error.as_ref())
        {
            tracing::warn!(
                error,
                help = "install nftables, and check that /proc/sys/net is writable; see egress.md",
                "failed to set up kernel forwarding for instance egress and published ports"
            );
        }
        self.routing_error = error;

        let mut failures = Failures::default();
        let blocked = match &routing {
            Ok(()) => self.pass_firewalls(state, &host).await,
            Err(error) => Blocked {
                egress: Some(error.to_string()),
                // Without a table, the relays carry the ports.
                ports: has_table.then(|| error.to_string()),
            },
        };
        self.write_resolv_confs(state, &host, &mut failures);
        if routing.is_ok() {
            reassigned.extend(self.ensure_links(state, &host, &mut failures).await);
        }
        if is_rewritten || !reassigned.is_empty() {
            self.delete_outdated_flows(state, &host, redirects, &reassigned);
        }
        if let Some(reason) = &blocked.egress {
            let pods = state.instances.keys();
            failures
                .instances
                .extend(pods.map(|pod| (pod.clone(), reason.clone())));
        }
        let no_mesh = "the node has no route into the mesh: start its NetManager".to_owned();
        let general = host.mesh().link.map_or(Some(no_mesh), |_| blocked.ports);
        for publication in &state.ports {
            let lacking = publication.reach.host_ip.filter(|it| !host.is_local(*it));
            let lacking = lacking.map(|it| {
                format!(
                    "it has no address {it}: correct hostIP, or place the service where that is"
                )
            });
            let reason = lacking
                .as_ref()
                .or(self.ports.error(publication))
                .or(general.as_ref());
            failures
                .ports
                .extend(reason.map(|reason| (publication.clone(), reason.clone())));
        }
        Ok(failures)
    }

    /// Undoes everything, in reverse. The state must be empty.
    pub(super) async fn clear(&mut self, store: &mut Store) -> io::Result<()> {
        let host = Host::read(&self.netlink.handle).await?;
        let state = &mut store.state;
        self.ports.reserve(&[]);
        self.dns_relay = None;
        let removed = self.remove_links(state, &host).await;
        Traffic::default().admit().await;
        allow_localhost(state).and(state.forwarding.undo())?;
        self.table.remove().await?;
        self.delete_outdated_flows(state, &host, Vec::new(), &removed?);
        store.remove();
        Ok(())
    }

    /// Removes the links that no instance has, and returns their addresses.
    async fn remove_links(&mut self, state: &State, host: &Host) -> io::Result<Vec<Ipv4Addr>> {
        self.links
            .retain(|pod, _| state.instances.contains_key(pod));
        let is_used = |address| {
            let mut used = state.addresses.iter();
            used.any(|(pod, used)| *used == address && state.instances.contains_key(pod))
        };
        let mut removed = Vec::new();
        for (name, link) in &host.links {
            if let Some(address) = veth::address_of(name).filter(|address| !is_used(*address)) {
                veth::remove(&self.netlink.handle, link.index).await?;
                removed.push(address);
            }
        }
        Ok(removed)
    }

    /// Opens and closes the relays, and returns the redirects that belong to them.
    fn bind_sockets(&mut self, state: &State, host: &Host) -> io::Result<Vec<Redirect>> {
        let servers = self.resolver.local_servers();
        if servers.is_empty() || state.instances.is_empty() {
            self.dns_relay = None;
        } else if self.dns_relay.is_none() {
            self.dns_relay = Some(DnsRelay::bind()?);
        }
        let mut redirects = Vec::new();
        if let Some(relay) = &self.dns_relay {
            relay.set_servers(&servers);
            redirects.extend(relay.redirects());
        }
        let ports = state.open_ports(host);
        self.ports.reserve(&ports);
        if state.mesh.link.is_some() {
            redirects.extend(self.ports.redirects(&ports, |it| state.direct_target(it)));
        }
        Ok(redirects)
    }

    async fn pass_firewalls(&mut self, state: &State, host: &Host) -> Blocked {
        let traffic = Traffic {
            has_egress: !state.instances.is_empty(),
            has_ipv6: host.has_ipv6(),
            has_dns_relay: self.dns_relay.is_some(),
            mesh_link: state.mesh.link.clone().filter(|_| !state.ports.is_empty()),
        };
        let blocked = match self.firewalls.take() {
            Some((admitted, blocked)) if admitted == traffic => blocked,
            _ => traffic.admit().await,
        };
        if blocked != Blocked::default() {
            // The cause may be an iptables call that failed only once.
            self.next_rules_check = Instant::now();
        }
        self.firewalls = Some((traffic, blocked.clone()));
        blocked
    }

    fn write_resolv_confs(&mut self, state: &State, host: &Host, failures: &mut Failures) {
        let text = self.resolver.render(|server| host.reaches(server));
        self.resolv_confs
            .retain(|pod, written| state.instances.contains_key(pod) && *written == text);
        for (pod, instance) in &state.instances {
            if self.resolv_confs.contains_key(pod) {
                continue;
            }
            match resolver::write_for(instance, &text) {
                Ok(()) => self.resolv_confs.insert(pod.clone(), text.clone()),
                Err(error) => {
                    let reason = format!("failed to write its resolv.conf: {error}");
                    failures.instances.insert(pod.clone(), reason)
                }
            };
        }
    }

    /// Makes the next sync set an instance up from the start.
    pub(super) fn forget(&mut self, pod: &str) {
        self.links.remove(pod);
        self.resolv_confs.remove(pod);
    }

    /// Creates and repairs the instances' links, and returns the addresses of the new ones.
    async fn ensure_links(
        &mut self,
        state: &State,
        host: &Host,
        failures: &mut Failures,
    ) -> Vec<Ipv4Addr> {
        let (mtu, has_ipv6) = (host.uplink_mtu(), host.has_ipv6());
        let mut created = Vec::new();
        for (pod, instance) in &state.instances {
            let Some(&address) = state.addresses.get(pod) else {
                let reason = "the host's routes cover every address range for instances";
                failures.instances.insert(pod.clone(), reason.to_owned());
                continue;
            };
            let wanted = Veth {
                address,
                mtu,
                has_ipv6,
                mesh: state.mesh.prefixes.clone(),
            };
            let name = veth::name(address);
            // The route goes when the link goes down.
            if self.links.get(pod) == Some(&wanted) && host.routes_by(address.into(), &name) {
                continue;
            }
            self.links.remove(pod);
            match wanted.ensure(&self.netlink.handle, &instance.netns).await {
                Ok(()) => _ = self.links.insert(pod.clone(), wanted),
                Err(error) => _ = failures.instances.insert(pod.clone(), error.to_string()),
            }
            if !host.links.contains_key(&name) {
                created.push(address);
            }
        }
        created
    }

    fn delete_outdated_flows(
        &mut self,
        state: &State,
        host: &Host,
        redirects: Vec<Redirect>,
        reassigned: &[Ipv4Addr],
    ) {
        let instances = state.addresses.values().copied();
        let instances: Vec<IpAddr> = instances.flat_map(veth::addresses).collect();
        let reassigned: Vec<IpAddr> = reassigned
            .iter()
            .copied()
            .flat_map(veth::addresses)
            .collect();
        let change = Change {
            before: &self.redirects,
            after: &redirects,
            instances: &instances,
            reassigned: &reassigned,
            is_local: &|address| host.is_local(address),
        };
        if let Err(error) = change.delete_outdated_flows() {
            tracing::warn!(%error, "failed to delete outdated conntrack entries");
        }
        self.redirects = redirects;
    }
}

/// Lets connections from 127.0.0.1 to a published port take the node endpoint. The mesh delivers only to the node
/// endpoint's own address there, so this exposes no listener on the loopback.
fn allow_localhost(state: &State) -> io::Result<()> {
    let Some(link) = &state.mesh.link else {
        return Ok(());
    };
    let value = i32::from(!state.ports.is_empty());
    set_sysctl(&format!("ipv4/conf/{link}/route_localnet"), value)
}
