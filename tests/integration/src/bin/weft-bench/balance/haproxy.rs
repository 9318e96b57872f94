//! HAProxy on a node.

use std::{
    io::Write,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::Result;
use tempfile::NamedTempFile;
use weft_rig::command::Process;
use weft_tests::{Netns, queueing::Protocol, wait_for};

use super::Scenario;
use crate::load::CPUS;

/// The pods' gateway, and the pod of the servers.
pub(crate) const NODE: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// Passive checks require active ones. The server's timeout is below the client's, so that a hang counts as an error.
const HTTP_MODE: &str = " mode http\n option httpchk\n timeout server 1500ms\n timeout http-keep-alive 60s\n \
    default-server check observe layer7 error-limit 3 on-error mark-down\n";
/// The server's timeout is above the client's: only its open connections keep calls from a hung server.
const TCP_MODE: &str = " mode tcp\n timeout server 5s\n \
    default-server check observe layer4 error-limit 3 on-error mark-down\n";

#[derive(Debug)]
pub(crate) struct Haproxy {
    _process: Process,
    _configuration: NamedTempFile,
}

impl Haproxy {
    /// Balances each scenario's port over that and the next two. It parses plain HTTP, and passes TLS through.
    pub(super) fn balancing(program: &Path, node: &Netns, scenarios: &[Scenario]) -> Result<Self> {
        let head = "global\n maxconn 4000\n nbthread 1\ndefaults\n balance leastconn\n \
            option redispatch 1\n retries 2\n timeout connect 500ms\n timeout client 5s\n";
        let listeners = scenarios.iter().map(|scenario| {
            let mode = match scenario.protocol {
                Protocol::Plain | Protocol::Kept => HTTP_MODE,
                Protocol::Tls => TCP_MODE,
            };
            let port = scenario.port();
            let down = match scenario.closes_connections() {
                true => " on-marked-down shutdown-sessions",
                false => "",
            };
            let servers =
                [0, 1, 2].map(|it| format!(" server s{it} {SERVER}:{}{down}\n", port + it));
            (port, mode.to_owned() + &servers.concat())
        });
        Self::start(program, node, head, &Vec::from_iter(listeners))
    }

    /// Passes each port's bytes on in its cheapest mode, on the clients' CPU.
    pub(super) fn forwarding(program: &Path, node: &Netns, ports: &[u16]) -> Result<Self> {
        let threads = format!(" nbthread 1\n cpu-map 1/1 {}\n", CPUS[0]);
        Self::in_tcp_mode(program, node, &threads, (SERVER.into(), ports))
    }

    /// Passes the bytes of each port on to that port of `server`. `global` has lines of that section.
    pub(crate) fn in_tcp_mode(
        program: &Path,
        node: &Netns,
        global: &str,
        (server, ports): (IpAddr, &[u16]),
    ) -> Result<Self> {
        let head = format!(
            "global\n maxconn 4000\n{global}defaults\n mode tcp\n balance leastconn\n \
             timeout connect 5s\n timeout server 5s\n timeout client 5s\n"
        );
        node.sysctl("ipv4.tcp_tw_reuse", "1")?;
        let listeners = ports
            .iter()
            .map(|&port| (port, format!(" server s {server}:{port}\n")));
        Self::start(program, node, &head, &Vec::from_iter(listeners))
    }

    fn start(
        program: &Path,
        node: &Netns,
        head: &str,
        listeners: &[(u16, String)],
    ) -> Result<Self> {
        let mut configuration = NamedTempFile::new()?;
        write!(configuration, "{head}")?;
        for (port, settings) in listeners {
            write!(configuration, "listen p{port}\n bind :{port}\n{settings}")?;
        }
        let mut command = Command::new(program);
        command.args(["-db", "-q", "-f"]).arg(configuration.path());
        let process = node.spawn(command.stdout(Stdio::null()))?;
        for (port, _) in listeners {
            let listening = format!(":{port:04X} 00000000:0000 0A");
            wait_for("HAProxy listens", Duration::from_secs(20), || {
                let sockets = node.run(|| std::fs::read_to_string("/proc/thread-self/net/tcp"));
                sockets.ok()?.contains(&listening).then_some(())
            });
        }
        Ok(Self {
            _process: process,
            _configuration: configuration,
        })
    }
}
