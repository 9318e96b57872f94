//! HAProxy on the node of a [direct route](crate::case::Case::direct).

use std::{
    io::Write,
    net::Ipv4Addr,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::Result;
use tempfile::NamedTempFile;
use weft_tests::{Netns, Process, wait_for};

use crate::load::CPUS;

/// The pods' gateway, and the pod of the servers.
pub(super) const NODE: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

pub(super) struct Haproxy {
    _process: Process,
    _configuration: NamedTempFile,
}

impl Haproxy {
    /// Balances each port over that and the next two. It parses HTTP, without which it would not see a hung server, and
    /// has active checks, which its passive ones require. Its timeouts are below the client's.
    pub(super) fn balancing(program: &Path, node: &Netns, ports: &[u16]) -> Result<Self> {
        let head = "global\n maxconn 4000\n nbthread 1\ndefaults\n mode http\n balance leastconn\n option httpchk\n \
            option redispatch 1\n retries 2\n timeout connect 500ms\n timeout server 1500ms\n timeout client 5s\n \
            default-server check observe layer7 error-limit 3 on-error mark-down\n";
        let servers = |port: u16| {
            [0, 1, 2]
                .map(|it| format!(" server s{it} {SERVER}:{}\n", port + it))
                .concat()
        };
        Self::start(program, node, head, ports, servers)
    }

    /// Passes each port's bytes on in its cheapest mode, on the clients' CPU.
    pub(super) fn forwarding(program: &Path, node: &Netns, ports: &[u16]) -> Result<Self> {
        let head = format!(
            "global\n maxconn 4000\n nbthread 1\n cpu-map 1/1 {}\ndefaults\n mode tcp\n balance leastconn\n \
             timeout connect 5s\n timeout server 5s\n timeout client 5s\n",
            CPUS[0]
        );
        node.sysctl("ipv4.tcp_tw_reuse", "1")?;
        Self::start(program, node, &head, ports, |port| {
            format!(" server s {SERVER}:{port}\n")
        })
    }

    fn start(
        program: &Path,
        node: &Netns,
        head: &str,
        ports: &[u16],
        servers: impl Fn(u16) -> String,
    ) -> Result<Self> {
        let mut configuration = NamedTempFile::new()?;
        write!(configuration, "{head}")?;
        for &port in ports {
            write!(
                configuration,
                "listen p{port}\n bind :{port}\n{}",
                servers(port)
            )?;
        }
        let mut command = Command::new(program);
        command.args(["-db", "-q", "-f"]).arg(configuration.path());
        let process = node.spawn(command.stdout(Stdio::null()))?;
        for port in ports {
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
