//! The address of a lead or a relay: an IP address or a host name, and a port.

use std::{
    fmt, io,
    net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    str::FromStr,
    sync::Arc,
    thread,
    time::Duration,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::{sync::oneshot, time::timeout};

/// The system's resolver asks its second name server after 5 s.
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);
/// Limits of RFC 1035, section 2.3.4, in characters.
const MAX_NAME: usize = 253;
const MAX_LABEL: usize = 63;

/// `HOST:PORT`. An IP address reads and prints as a [`SocketAddr`] does.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort(Kind);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Ip(SocketAddr),
    /// `host` is in lower case.
    Name {
        host: Arc<str>,
        port: u16,
    },
}

/// The message leaves the value to the caller, which knows the flag or field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}: write HOST:PORT, as in lead.example.com:7000, 192.0.2.1:7000 or [2001:db8::1]:7000")]
pub struct HostPortError(&'static str);

impl HostPort {
    /// `None` for a name.
    #[must_use]
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self.0 {
            Kind::Ip(address) => Some(address),
            Kind::Name { .. } => None,
        }
    }

    /// The host name without a final dot; `None` for an IP address.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match &self.0 {
            Kind::Ip(_) => None,
            Kind::Name { host, .. } => Some(host.trim_end_matches('.')),
        }
    }

    #[must_use]
    pub fn port(&self) -> u16 {
        match self.0 {
            Kind::Ip(address) => address.port(),
            Kind::Name { port, .. } => port,
        }
    }

    /// True for a name that only nearby resolvers know: a single label, or a name in Kubernetes' cluster DNS
    /// (`SERVICE.NAMESPACE.svc`, with or without the cluster's domain).
    #[must_use]
    pub fn is_local_name(&self) -> bool {
        self.name().is_some_and(|name| {
            !name.contains('.')
                || name.ends_with(".svc")
                || name.ends_with(".cluster.local")
                || name.split('.').skip(2).any(|label| label == "svc")
        })
    }

    /// True if it stands for this machine wherever it is used (RFC 6761, section 6.3).
    pub(super) fn is_loopback(&self) -> bool {
        let is_own = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
        let last_label = self.name().and_then(|name| name.rsplit('.').next());
        last_label == Some("localhost")
            || self
                .socket_addr()
                .is_some_and(|it| is_own(it.ip().to_canonical()))
    }

    /// The current addresses, at least one, in the resolver's order. Nothing is cached.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] when the name has no address, or the resolver does not answer.
    pub async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = match &self.0 {
            Kind::Ip(address) => return Ok(vec![*address]),
            Kind::Name { host, port } => (host, *port),
        };
        // A runtime waits for its blocking pool when it ends, and a lookup cannot be cancelled.
        let (sender, answer) = oneshot::channel();
        let asked = host.clone();
        let lookup = move || drop(sender.send((&*asked, port).to_socket_addrs()));
        thread::Builder::new()
            .name("resolver".into())
            .spawn(lookup)?;
        let why = match timeout(RESOLVE_TIMEOUT, answer).await {
            Ok(Ok(Ok(found))) if found.len() > 0 => return Ok(found.collect()),
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(_) => "it has no address".to_owned(),
            Err(_) => format!("no answer within {RESOLVE_TIMEOUT:?}"),
        };
        let why = why.trim_start_matches("failed to lookup address information: ");
        let message = format!("failed to resolve {host}: {why}");
        Err(io::Error::new(io::ErrorKind::NotFound, message))
    }

    /// One current address, for a place that holds only one: `like` itself if the name has it, else the smallest of
    /// its family if there is one. Machines agree on it although name servers rotate their answers.
    ///
    /// # Errors
    /// As [`HostPort::resolve`].
    pub async fn resolve_like(&self, like: SocketAddr) -> io::Result<SocketAddr> {
        let found = self.resolve().await?;
        Ok(closest(&found, like).expect("a resolved name has an address"))
    }
}

fn closest(found: &[SocketAddr], like: SocketAddr) -> Option<SocketAddr> {
    // `[::]` stands for both families; the resolver lists a usable one first.
    let is_ipv6 = match like.ip() == Ipv6Addr::UNSPECIFIED {
        true => found.first()?.is_ipv6(),
        false => like.is_ipv6(),
    };
    let rank = |it: &SocketAddr| (it.ip() != like.ip(), it.is_ipv6() != is_ipv6, *it);
    found.iter().copied().min_by_key(rank)
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self(Kind::Ip(address))
    }
}

impl From<&Self> for HostPort {
    fn from(address: &Self) -> Self {
        address.clone()
    }
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        if let Ok(address) = text.parse() {
            return Ok(Self(Kind::Ip(address)));
        }
        if text.contains("://") {
            return Err(HostPortError("it is a URL"));
        }
        let split = text.rsplit_once(':').filter(|_| !text.ends_with(']'));
        let (host, port) = split.ok_or(HostPortError("it has no port"))?;
        if host.contains(':') && !host.starts_with('[') {
            return Err(HostPortError("an IPv6 address needs brackets"));
        }
        let port = port
            .parse()
            .ok()
            .filter(|number: &u16| *number != 0 && port.bytes().all(|it| it.is_ascii_digit()));
        let port = port.ok_or(HostPortError("its port is not a number from 1 to 65535"))?;
        if !is_host_name(host) {
            return Err(HostPortError(
                "its host is neither an IP address nor a name",
            ));
        }
        let host = host.to_ascii_lowercase().into();
        Ok(Self(Kind::Name { host, port }))
    }
}

fn is_host_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_".contains(&it);
        (1..=MAX_LABEL).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    // The resolver would read the mistyped address 192.0.2 as 192.0.0.2.
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_numeric = last.bytes().all(|it| it.is_ascii_digit());
    name.len() <= MAX_NAME && !is_numeric && name.split('.').all(is_label)
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Ip(address) => fmt::Display::fmt(address, f),
            Kind::Name { host, port } => f.pad(&format!("{host}:{port}")),
        }
    }
}

impl fmt::Debug for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for HostPort {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HostPort {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let invalid = |error| de::Error::custom(format!("invalid address {text:?}: {error}"));
        text.parse::<Self>().map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> HostPort {
        text.parse().unwrap()
    }

    #[test]
    fn an_address_prints_as_it_was_written() {
        for text in [
            "192.0.2.1:7000",
            "[2001:db8::1]:7000",
            "lead.example.com:443",
            "lead.example.com.:443",
            "lead_1:7000",
        ] {
            assert_eq!(address(text).to_string(), text);
            let json = serde_json::to_string(&address(text)).unwrap();
            assert_eq!(json, format!("{text:?}"));
            assert_eq!(
                serde_json::from_str::<HostPort>(&json).unwrap(),
                address(text)
            );
        }
        assert_eq!(address("Lead.Example:1"), address("lead.example:1"));
    }

    #[test]
    fn a_bad_address_is_refused_with_its_fault_and_the_expected_form() {
        let long = format!("{}:1", ["a"; 128].join("."));
        for (text, fault) in [
            ("", "no port"),
            ("lead.example.com", "no port"),
            ("[2001:db8::1]", "no port"),
            ("2001:db8::1:7000", "brackets"),
            ("https://lead.example.com:7000", "URL"),
            ("lead:0", "its port"),
            ("lead:+1", "its port"),
            ("192.0.2.1:70000", "its port"),
            (":7000", "its host"),
            ("192.0.2:7000", "its host"),
            ("[lead]:7000", "its host"),
            ("a..b:7000", "its host"),
            ("a\r\nb:7000", "its host"),
            (&long, "its host"),
        ] {
            let error = text.parse::<HostPort>().unwrap_err().to_string();
            assert!(error.contains(fault), "{text:?}: {error}");
            assert!(error.contains("HOST:PORT"), "{error}");
        }
        let error = serde_json::from_str::<HostPort>("\"lead\"").unwrap_err();
        assert!(error.to_string().contains("\"lead\""), "{error}");
    }

    #[test]
    fn single_labels_and_names_of_a_cluster_are_local() {
        for (text, is_local) in [
            ("weft-leads:1", true),
            ("weft-leads.weft-system.svc:1", true),
            ("weft-leads.weft-system.svc.cluster.local.:1", true),
            ("weft-0.weft.weft-system.svc.corp:1", true),
            ("lead.svc.example.com:1", false),
            ("lead.example:1", false),
            ("192.0.2.1:1", false),
        ] {
            assert_eq!(address(text).is_local_name(), is_local, "{text}");
        }
    }

    #[test]
    fn one_address_of_many_is_chosen_whatever_their_order() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let mut found = ["192.0.2.2:1", "[2001:db8::1]:1", "192.0.2.1:1"].map(at);
        for _ in 0..found.len() {
            found.rotate_left(1);
            for (like, want) in [
                ("0.0.0.0:1", "192.0.2.1:1"),
                ("192.0.2.2:9", "192.0.2.2:1"),
                ("[2001:db8::9]:1", "[2001:db8::1]:1"),
            ] {
                assert_eq!(closest(&found, at(like)), Some(at(want)), "{like}");
            }
            let either = closest(&found, at("[::]:1")).unwrap();
            assert_eq!(either.is_ipv6(), found[0].is_ipv6());
        }
    }
}
