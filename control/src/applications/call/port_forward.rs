//! `weft port-forward`. Each accepted connection is one call, to the instance that is ready at that moment.

use std::{
    future::pending,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    rc::Rc,
    str::FromStr,
    time::Duration,
};

use anyhow::{Context, bail};
use bytes::Bytes;
use clap::Args;
use control_api::{
    call::{CHUNK, Frame, Frames},
    http::{List, Service},
};
use control_model::name::{Name, ServiceName};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::mpsc,
    task::{LocalSet, spawn_local},
    time::sleep,
};
use weft_lead::dial::Lines;

use super::{CallRoute, QUEUE, broke_off};
use crate::{
    client::{ApiRequest, Leads, runtime},
    terminal,
};

/// The pause after a failed `accept`, as when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Forwards local TCP ports to a ready instance of a service, until it is interrupted.
#[derive(Debug, Args)]
pub(crate) struct PortForward {
    /// namespace/application/service.
    service: ServiceName,
    /// A port's name or number. LOCAL defaults to that number; 0 or nothing before the colon picks a free port.
    #[arg(required = true, value_name = "[LOCAL:]PORT")]
    ports: Vec<Mapping>,
    /// The addresses to listen on, separated by commas. Anyone who reaches them reaches the service.
    #[arg(
        long,
        value_name = "IP",
        value_delimiter = ',',
        default_value = "localhost"
    )]
    address: Vec<ListenAddress>,
    #[command(flatten)]
    leads: Leads,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Mapping {
    local: Option<u16>,
    /// A name or a number; both are labels.
    remote: Name,
}

impl FromStr for Mapping {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, remote) = match text.split_once(':') {
            Some(("", remote)) => (Ok(Some(0)), remote),
            Some((local, remote)) => (local.parse().map(Some), remote),
            None => (Ok(None), text),
        };
        Ok(Self {
            local: local.map_err(|_| "LOCAL is a number from 0 to 65535")?,
            remote: remote
                .parse()
                .map_err(|_| "PORT is a port's name or number")?,
        })
    }
}

#[derive(Clone, Copy, Debug)]
enum ListenAddress {
    /// Both loopback addresses, as far as the machine has them.
    Localhost,
    Ip(IpAddr),
}

impl FromStr for ListenAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "localhost" => Ok(Self::Localhost),
            _ => (text.parse().map(Self::Ip)).map_err(|_| "use an IP address or localhost"),
        }
    }
}

impl PortForward {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        LocalSet::new().block_on(&runtime()?, self.serve())
    }

    async fn serve(self) -> anyhow::Result<()> {
        let mut bound = Vec::new();
        for mapping in &self.ports {
            let remote = Rc::new(RemotePort {
                leads: self.leads.clone(),
                path: format!("/v1/port-forward/{}/{}", self.service, mapping.remote),
                name: format!("{}:{}", self.service, mapping.remote),
            });
            remote.route().await?;
            let listeners = listen(&self.address, self.local_port(mapping).await?).await?;
            bound.extend(listeners.into_iter().map(|it| (it, remote.clone())));
        }
        for (listener, remote) in bound {
            let address = listener.local_addr()?;
            terminal::write(&format!("Forwarding from {address} -> {}\n", remote.name))?;
            spawn_local(accept(listener, remote));
        }
        pending().await
    }

    async fn local_port(&self, mapping: &Mapping) -> anyhow::Result<u16> {
        let remote = mapping.remote.as_str();
        if let Some(port) = mapping.local.or(remote.parse().ok()) {
            return Ok(port);
        }
        let request = ApiRequest::get("/v1/services");
        let services: List<Service> = self.leads.ask_within(&request).await?;
        let name = self.service.to_string();
        let own = services.items.into_iter().filter(|it| it.name == name);
        let port = own.flat_map(|it| it.ports).find(|it| it.name == remote);
        let port = port.with_context(|| format!("service {name} has no port {remote} any more"))?;
        Ok(port.port)
    }
}

/// Listens on the same port of all addresses; for port 0, on the one that the first address gets.
async fn listen(addresses: &[ListenAddress], mut port: u16) -> anyhow::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for address in addresses {
        let ip = match address {
            ListenAddress::Localhost => Ipv4Addr::LOCALHOST.into(),
            ListenAddress::Ip(ip) => *ip,
        };
        let listener = TcpListener::bind((ip, port)).await.with_context(|| {
            format!("failed to listen on port {port} of {ip} (LOCAL:PORT names another, and :PORT picks a free one)")
        })?;
        port = listener.local_addr()?.port();
        listeners.push(listener);
        if matches!(address, ListenAddress::Localhost) {
            listeners.extend(TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await.ok());
        }
    }
    Ok(listeners)
}

async fn accept(listener: TcpListener, remote: Rc<RemotePort>) {
    loop {
        let mut connection = match listener.accept().await {
            Ok((connection, _)) => connection,
            Err(error) => {
                eprintln!(
                    "{}: failed to accept a connection on the forwarded port: {error}",
                    remote.name
                );
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let remote = remote.clone();
        spawn_local(async move {
            if let Err(error) = remote.forward(&mut connection).await {
                // A reset, so that the client does not take a part for the whole.
                let _ = connection.set_zero_linger();
                eprintln!("{}: {error:#}", remote.name);
            }
        });
    }
}

/// A port of a service.
struct RemotePort {
    leads: Leads,
    path: String,
    /// For messages.
    name: String,
}

impl RemotePort {
    /// Finds a lead that would forward a connection now, by a dry run.
    async fn route(&self) -> anyhow::Result<CallRoute> {
        let (proof, path) = (self.leads.proof()?, format!("{}?dry_run=true", self.path));
        let (lead, _) = self.leads.in_turn(&proof, &ApiRequest::call(&path)).await?;
        Ok(CallRoute {
            lead,
            proof: proof.into(),
        })
    }

    async fn forward(&self, connection: &mut TcpStream) -> anyhow::Result<()> {
        connection.set_nodelay(true)?;
        let (to, body) = mpsc::channel(QUEUE);
        let (route, request) = (self.route().await?, ApiRequest::call(&self.path));
        let answer = route.open(&request, Some(body)).await?;
        let (reader, writer) = connection.split();
        tokio::select! {
            // The instance's last output may still be on its way when the input has ended.
            Err(error) = send(reader, &to) => Err(error),
            received = receive(answer, writer) => received,
        }
    }
}

async fn send(mut reader: ReadHalf<'_>, to: &mpsc::Sender<Bytes>) -> anyhow::Result<()> {
    let mut buffer = vec![0; CHUNK];
    loop {
        let read = reader.read(&mut buffer).await;
        let frame = match read.context("the local connection to the forwarded port failed")? {
            0 => Frame::InputEnds,
            read => Frame::Input(Bytes::copy_from_slice(&buffer[..read])),
        };
        if to.send(frame.to_bytes()).await.is_err() || frame == Frame::InputEnds {
            return Ok(());
        }
    }
}

async fn receive(mut answer: Lines, mut writer: WriteHalf<'_>) -> anyhow::Result<()> {
    let mut frames = Frames::default();
    loop {
        while let Some(frame) = frames.take()? {
            let written = match frame {
                Frame::Output(bytes) => writer.write_all(&bytes).await,
                Frame::OutputEnds => writer.shutdown().await,
                Frame::Ended(_) => return Ok(()),
                Frame::Refused(problem) => bail!("{}", problem.error),
                _ => Ok(()),
            };
            written.context("the local connection to the forwarded port failed")?;
        }
        let part = answer.part().await.map_err(broke_off)?;
        frames.push(
            &part.context(
                "the lead ended the port-forward connection before the instance closed it; connect again",
            )?,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_written_as_for_kubectl() {
        let of = |text: &str| {
            text.parse()
                .map(|it: Mapping| (it.local, it.remote.to_string()))
        };
        for (text, local, remote) in [
            ("80", None, "80"),
            ("http", None, "http"),
            ("8080:http", Some(8080), "http"),
            (":80", Some(0), "80"),
            ("0:80", Some(0), "80"),
        ] {
            assert_eq!(of(text), Ok((local, remote.to_owned())));
        }
        for bad in ["", "80:", "http:80", "70000:80", "1:2:3", "../x"] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}
