//! Connections to an instance's ports, from inside its network namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream},
};

use tokio::task::spawn_blocking;
use weft_agent_driver::{
    CallChannels,
    port_forward::{CONNECT_TIMEOUT, bridge, connect_error},
};

use super::pod::Pod;
use crate::linux::netns::on_thread;

pub(crate) async fn forward(pod: Pod, port: u16, channels: CallChannels) -> Result<i32, String> {
    let record = pod.load_record().ok_or("it has ended")?;
    let connected = spawn_blocking(move || {
        on_thread(|| {
            pod.enter()?;
            connect(&record.addresses, port)
        })
    });
    let stream = connected.await.map_err(|error| error.to_string())?;
    let stream = stream.and_then(tokio::net::TcpStream::from_std);
    bridge(stream.map_err(|it| connect_error(port, &it))?, channels).await
}

/// Tries the loopback first, as kubectl does. A process may also listen on its mesh addresses alone.
fn connect(own: &[IpAddr], port: u16) -> io::Result<TcpStream> {
    let attempt = |ip: IpAddr| TcpStream::connect_timeout(&(ip, port).into(), CONNECT_TIMEOUT);
    let stream = attempt(Ipv4Addr::LOCALHOST.into()).or_else(|error| {
        let loopback = IpAddr::from(Ipv6Addr::LOCALHOST);
        let mut others = [loopback].into_iter().chain(own.iter().copied());
        others.find_map(|ip| attempt(ip).ok()).ok_or(error)
    })?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}
