//! A container's name server, at Docker's address. It answers from the container's hosts file, and forwards the rest.
//!
//! It runs in the fence, so it outlives the agent. It listens on another port than 53, which stays free for the
//! container's own server; rules in the container's network namespace swap the two, without connection tracking.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use simple_dns::{CLASS, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE, rdata::RData};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::{
    instance::pod::Pod,
    network::{CONTAINER_RESOLVER, name_servers, run_nft},
};

/// TCPMUX's, which no program binds.
const PORT: u16 = 1;
/// The addresses are VIPs, and change only when a service is made anew.
const TTL_S: u32 = 5;
/// The C library waits 5 s for this server, which must have asked all three of the node's by then.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(2);
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The fence is outside the container's memory limit.
const MAX_QUERIES: usize = 256;
const MAX_DATAGRAM_BYTES: usize = 4_096;
/// The limit for a client that names none (RFC 1035, 4.2.1).
const PLAIN_DATAGRAM_BYTES: u16 = 512;

/// Leads port 53 of the server's address to its sockets, in the calling thread's network namespace.
pub(crate) fn redirect() -> io::Result<()> {
    let rules = ["udp", "tcp"].map(|it| {
        format!(
            "ip daddr {CONTAINER_RESOLVER} {it} dport 53 {it} dport set {PORT}\nip saddr {CONTAINER_RESOLVER} {it} sport {PORT} {it} sport set 53\n"
        )
    });
    run_nft(&format!(
        "add table ip weft\nflush table ip weft\ntable ip weft {{\nchain dns {{\ntype filter hook output priority -300;\n{}}}\n}}\n",
        rules.concat()
    ))
}

/// Serves on a thread of its own, so that no query delays the fence.
pub(crate) fn spawn(pod: &Pod) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let address = (CONTAINER_RESOLVER, PORT);
    let (udp, tcp) = (
        std::net::UdpSocket::bind(address)?,
        std::net::TcpListener::bind(address)?,
    );
    udp.set_nonblocking(true).and(tcp.set_nonblocking(true))?;
    let server = Arc::new(Server {
        hosts: pod.hosts(),
        resolv_conf: pod.resolv_conf(),
    });
    let serve = async move {
        tokio::join!(
            server.serve_udp(UdpSocket::from_std(udp)?),
            server.serve_tcp(TcpListener::from_std(tcp)?)
        );
        io::Result::Ok(())
    };
    std::thread::Builder::new()
        .spawn(move || runtime.block_on(serve))
        .map(drop)
}

struct Server {
    hosts: PathBuf,
    resolv_conf: PathBuf,
}

impl Server {
    async fn serve_udp(self: &Arc<Self>, socket: UdpSocket) {
        let (socket, places) = (Arc::new(socket), Arc::new(Semaphore::new(MAX_QUERIES)));
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
                continue;
            };
            let query = buffer[..length].to_vec();
            // Services' names resolve even while queries for a dead upstream server take every place.
            if let Some(answer) = self.answer(&query) {
                let _ = socket.send_to(&truncate(answer, &query), client).await;
            } else if let Ok(place) = places.clone().try_acquire_owned() {
                let (server, socket) = (self.clone(), socket.clone());
                tokio::spawn(async move {
                    let (answer, _place) = (server.forward(&query, ask_by_udp).await?, place);
                    socket.send_to(&answer, client).await.ok()
                });
            }
        }
    }

    async fn serve_tcp(self: &Arc<Self>, listener: TcpListener) {
        let places = Arc::new(Semaphore::new(MAX_QUERIES / 8));
        while let Ok(place) = places.clone().acquire_owned().await {
            let Ok((mut client, _)) = listener.accept().await else {
                sleep(NEXT_SERVER_DELAY).await;
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                let _place = place;
                while let Ok(Ok(query)) = timeout(IDLE_TIMEOUT, read_message(&mut client)).await {
                    let answer = match server.answer(&query) {
                        Some(answer) => answer,
                        None => server.forward(&query, ask_by_tcp).await?,
                    };
                    timeout(IDLE_TIMEOUT, write_message(&mut client, &answer))
                        .await
                        .ok()?
                        .ok()?;
                }
                Some(())
            });
        }
    }

    fn answer(&self, query: &[u8]) -> Option<Vec<u8>> {
        answer(query, &fs::read_to_string(&self.hosts).ok()?)
    }

    /// `None` for a malformed query that no server has answered.
    async fn forward<F: Future<Output = io::Result<Vec<u8>>>>(
        &self,
        query: &[u8],
        ask: fn(SocketAddr, Vec<u8>) -> F,
    ) -> Option<Vec<u8>> {
        let text = fs::read_to_string(&self.resolv_conf).unwrap_or_default();
        let servers = name_servers(&text).into_iter();
        let mut servers = servers.filter(|it| it.ip() != CONTAINER_RESOLVER);
        let is_failure = |code: &u8| {
            [RCODE::ServerFailure, RCODE::Refused].contains(&u16::from(code & 15).into())
        };
        // A slow server may still answer after the next has been asked.
        let mut pending = FuturesUnordered::new();
        loop {
            match servers.next() {
                Some(it) => pending.push(timeout(UPSTREAM_TIMEOUT, ask(it, query.to_vec()))),
                None if pending.is_empty() => break,
                None => {}
            }
            if let Ok(Some(Ok(Ok(answer)))) = timeout(NEXT_SERVER_DELAY, pending.next()).await
                && !answer.get(3).is_none_or(is_failure)
            {
                return Some(answer);
            }
        }
        let mut reply = reply_to(&Packet::parse(query).ok()?);
        *reply.rcode_mut() = RCODE::ServerFailure;
        reply.build_bytes_vec().ok()
    }
}

fn reply_to<'a>(query: &Packet<'a>) -> Packet<'a> {
    let mut reply = Packet::new_reply(query.id());
    reply.questions.clone_from(&query.questions);
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    reply
}

/// The answer to a query for a name that the hosts file has. A record of another type does not exist.
fn answer(query: &[u8], hosts: &str) -> Option<Vec<u8>> {
    let query = Packet::parse(query).ok()?;
    let [question] = &query.questions[..] else {
        return None;
    };
    let name = question.qname.to_string();
    let addresses = hosts.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let address: IpAddr = words.next()?.parse().ok()?;
        words
            .any(|it| it.eq_ignore_ascii_case(&name))
            .then_some(address)
    });
    let addresses = BTreeSet::from_iter(addresses);
    addresses.first()?;
    let record = |address| match (address, question.qtype) {
        (IpAddr::V4(address), QTYPE::TYPE(TYPE::A)) => Some(RData::A(address.into())),
        (IpAddr::V6(address), QTYPE::TYPE(TYPE::AAAA)) => Some(RData::AAAA(address.into())),
        _ => None,
    };
    let mut records = Vec::from_iter(addresses.into_iter().filter_map(record));
    // Most clients take the first address, and a query's ID is random.
    let first = usize::from(query.id()) % records.len().max(1);
    records.rotate_left(first);
    let mut reply = reply_to(&query);
    reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    reply.answers = records
        .into_iter()
        .map(|it| ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_S, it))
        .collect();
    reply.build_bytes_vec_compressed().ok()
}

/// Replaces an answer that is too long for the client's datagrams by the request to ask over TCP.
fn truncate(answer: Vec<u8>, query: &[u8]) -> Vec<u8> {
    let Ok(query) = Packet::parse(query) else {
        return answer;
    };
    let limit = query.opt().map_or(0, |it| it.udp_packet_size);
    if answer.len() <= limit.max(PLAIN_DATAGRAM_BYTES).into() {
        return answer;
    }
    let mut reply = reply_to(&query);
    reply.set_flags(PacketFlag::TRUNCATION);
    reply.build_bytes_vec().unwrap_or(answer)
}

async fn ask_by_udp(server: SocketAddr, query: Vec<u8>) -> io::Result<Vec<u8>> {
    let any = match server {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut answer = vec![0; MAX_DATAGRAM_BYTES];
    let length = socket.recv(&mut answer).await?;
    answer.truncate(length);
    Ok(answer)
}

async fn ask_by_tcp(server: SocketAddr, query: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, &query).await?;
    read_message(&mut stream).await
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use simple_dns::{Name, Question};

    use super::*;

    const HOSTS: &str = "10.24.0.7 balanced.my_api my_api\nfd00::7 my_api\n10.24.0.8 old\n";

    fn query(name: &str, kind: TYPE) -> Vec<u8> {
        let mut query = Packet::new_query(7);
        query.questions.push(Question::new(
            Name::new_unchecked(name),
            kind.into(),
            CLASS::IN.into(),
            false,
        ));
        query.build_bytes_vec().unwrap()
    }

    #[test]
    fn a_name_of_the_hosts_file_is_answered_for_every_type_and_no_other_name_is() {
        for (name, kind, records) in [
            (
                "MY_api",
                TYPE::A,
                Some(vec![RData::A(Ipv4Addr::new(10, 24, 0, 7).into())]),
            ),
            ("old", TYPE::AAAA, Some(vec![])),
            ("my_api", TYPE::MX, Some(vec![])),
            ("my_api.example.com", TYPE::A, None),
            ("10.24.0.7", TYPE::A, None),
        ] {
            let bytes = answer(&query(name, kind), HOSTS);
            let reply = bytes.as_deref().map(|it| Packet::parse(it).unwrap());
            assert!(
                reply
                    .iter()
                    .all(|it| (it.id(), it.rcode()) == (7, RCODE::NoError))
            );
            assert_eq!(
                reply.map(|it| Vec::from_iter(it.answers.into_iter().map(|it| it.rdata))),
                records,
                "{name}"
            );
        }
    }

    #[test]
    fn a_shared_name_has_each_address_once_and_any_may_come_first() {
        let hosts = "10.24.0.7 a db\n10.24.0.8 b db\n10.24.0.7 db\n";
        let addresses = |id: u8| {
            let mut query = query("db", TYPE::A);
            query[1] = id;
            let bytes = answer(&query, hosts).unwrap();
            let records = Packet::parse(&bytes).unwrap().answers.into_iter();
            Vec::from_iter(records.map(|it| it.rdata.into_owned()))
        };
        let [a, b] = [7, 8].map(|it| RData::A(Ipv4Addr::new(10, 24, 0, it).into()));
        assert_eq!(addresses(0), [a.clone(), b.clone()]);
        assert_eq!(addresses(1), [b, a]);
    }

    #[test]
    fn an_answer_beyond_a_datagram_sends_the_client_to_tcp() {
        for (count, is_truncated) in [(30, false), (31, true)] {
            let hosts: String = (0..count).map(|it| format!("10.24.0.{it} db\n")).collect();
            let query = query("db", TYPE::A);
            let bytes = truncate(answer(&query, &hosts).unwrap(), &query);
            let reply = Packet::parse(&bytes).unwrap();
            assert_eq!(reply.has_flags(PacketFlag::TRUNCATION), is_truncated);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_and_one_behind_two_dead_ones_answer_before_the_client_gives_up() {
        // The last byte of a server's address is its delay in seconds.
        let ask = |server: SocketAddr, _| async move {
            let delay = server.ip().to_string()["192.0.2.".len()..].parse().unwrap();
            sleep(Duration::from_secs(delay)).await;
            Ok(vec![0; 12])
        };
        for delays in [&[4][..], &[3, 99], &[99, 99, 0]] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let lines = delays.iter().map(|it| format!("nameserver 192.0.2.{it}\n"));
            fs::write(&file, lines.collect::<String>()).unwrap();
            let server = Server {
                hosts: PathBuf::new(),
                resolv_conf: file.path().to_owned(),
            };
            let query = query("example.com", TYPE::A);
            let answer = timeout(Duration::from_millis(4_500), server.forward(&query, ask)).await;
            assert_eq!(answer, Ok(Some(vec![0; 12])), "{delays:?}");
        }
    }

    #[test]
    fn no_damaged_query_panics() {
        let whole = query("my_api", TYPE::A);
        for at in 0..whole.len() {
            assert_eq!(answer(&whole[..at], HOSTS), None);
            for byte in 0..=u8::MAX {
                answer(&[&whole[..at], &[byte], &whole[at + 1..]].concat(), HOSTS);
            }
        }
    }
}
