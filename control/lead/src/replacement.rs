//! The shell commands that replace a lead whose data are damaged.

use std::{collections::BTreeMap, fmt, net::SocketAddr, path::PathBuf};

use weft_lead_access::shares::Share;

use crate::options::{ConsoleOptions, Options};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    name: String,
    data: PathBuf,
    has_data: bool,
    credentials: PathBuf,
    listen: SocketAddr,
    advertise: Option<SocketAddr>,
    tls_sans: Vec<String>,
    tokens: Option<SocketAddr>,
    metrics: Option<SocketAddr>,
    health: Option<SocketAddr>,
    oidc: Option<PathBuf>,
    console: ConsoleOptions,
    shares: Vec<Share>,
    /// The other leads, as far as they are known.
    others: BTreeMap<String, SocketAddr>,
}

impl Replacement {
    pub(crate) fn new(options: &Options, members: BTreeMap<String, SocketAddr>) -> Self {
        let mut others = match members.is_empty() {
            true => options
                .peers
                .iter()
                .chain(&options.join)
                .map(|(name, at)| (name.clone(), *at))
                .collect(),
            false => members,
        };
        others.remove(&options.name);
        Self {
            name: options.name.clone(),
            data: options.data.clone(),
            has_data: true,
            credentials: options.credentials.clone(),
            listen: options.listen,
            advertise: options.advertise.filter(|it| *it != options.listen),
            tls_sans: options.tls_sans.clone(),
            tokens: options.tokens,
            metrics: options.metrics,
            health: options.health,
            oidc: options.oidc.clone(),
            console: options.console.clone(),
            shares: options.shares.clone(),
            others,
        }
    }

    /// Leaves out the command that sets the data aside.
    pub(crate) fn without_data(mut self) -> Self {
        self.has_data = false;
        self
    }
}

impl fmt::Display for Replacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, listen, .. } = self;
        let (data, credentials) = (self.data.display(), self.credentials.display());
        let others = self
            .others
            .iter()
            .map(|(name, address)| format!("{name}={address}"));
        let mut join = others.collect::<Vec<_>>().join(",");
        if join.is_empty() {
            join = "NAME=IP:PORT".to_owned();
        }
        writeln!(
            f,
            "the other leads have all committed data; replace this lead with a new member (if it is the only lead, use weft restore; under systemd, set FIRST_START in /etc/weft/lead.env to the --join below and restart weft-lead, in place of the line that starts it):"
        )?;
        if self.has_data {
            writeln!(f, "mv {data} {data}.damaged")?;
        }
        write!(
            f,
            "weft lead --name {name} --data {data} --credentials {credentials} --listen {listen}"
        )?;
        if let Some(advertise) = self.advertise {
            write!(f, " --advertise {advertise}")?;
        }
        for name in &self.tls_sans {
            write!(f, " --tls-san {name}")?;
        }
        if let Some(tokens) = self.tokens {
            write!(f, " --listen-tokens {tokens}")?;
        }
        for share in &self.shares {
            write!(f, " --share '{share}'")?;
        }
        if let Some(oidc) = &self.oidc {
            write!(f, " --oidc {}", oidc.display())?;
        }
        for host in &self.console.hosts {
            write!(f, " --console-host {host}")?;
        }
        if let Some(files) = &self.console.certificate {
            let (chain, key) = (files.chain.display(), files.key.display());
            write!(f, " --console-cert {chain} --console-key {key}")?;
        }
        if let Some(metrics) = self.metrics {
            write!(f, " --metrics {metrics}")?;
        }
        if let Some(health) = self.health {
            write!(f, " --health {health}")?;
        }
        writeln!(f, " --join {join}")?;
        let address = self.advertise.unwrap_or(*listen);
        write!(
            f,
            "weft lead replace {name} --with {name} --address {address} --wait 60s"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, number], 7000))
    }

    #[test]
    fn the_commands_name_the_lead_and_all_others() {
        let options = Options {
            pod: None,
            name: "c".to_owned(),
            data: "data-c".into(),
            credentials: "lead-c".into(),
            listen: address(3),
            advertise: None,
            tls_sans: Vec::new(),
            tokens: None,
            metrics: None,
            health: None,
            oidc: None,
            console: ConsoleOptions::default(),
            mesh: None,
            peers: BTreeMap::new(),
            join: BTreeMap::new(),
            hosts: BTreeMap::new(),
            lease: std::time::Duration::from_secs(10),
            timers: crate::Timers::default(),
            reserve: None,
            requests_per_second: crate::REQUESTS,
            shares: Vec::new(),
            relay: None,
            renew_expired_for: std::time::Duration::ZERO,
        };
        let members = [("a", 1), ("b", 2), ("c", 3)];
        let members = members.map(|(name, number)| (name.to_owned(), address(number)));
        let text = Replacement::new(&options, members.into()).to_string();
        let lines: Vec<_> = text.lines().skip(1).collect();
        assert_eq!(
            lines,
            [
                "mv data-c data-c.damaged",
                "weft lead --name c --data data-c --credentials lead-c --listen 192.0.2.3:7000 --join a=192.0.2.1:7000,b=192.0.2.2:7000",
                "weft lead replace c --with c --address 192.0.2.3:7000 --wait 60s",
            ]
        );
        let behind = Options {
            advertise: Some(address(9)),
            tokens: Some(address(8)),
            oidc: Some("oidc.yaml".into()),
            peers: [("a".to_owned(), address(1))].into(),
            ..options
        };
        let text = Replacement::new(&behind, BTreeMap::new()).to_string();
        for part in [
            "--advertise 192.0.2.9:7000 --listen-tokens 192.0.2.8:7000 --oidc oidc.yaml --join a=192.0.2.1:7000",
            "--address 192.0.2.9:7000",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
