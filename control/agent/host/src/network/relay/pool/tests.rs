use std::{
    net::{Ipv4Addr, SocketAddrV6},
    sync::Arc,
};

use control_model::goal::Protocol;
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
};

use super::*;
use crate::network::relay::{Relay, slots};

fn address(host: u8) -> SocketAddr {
    ([192, 0, 2, host], 80).into()
}

fn working(pool: Pool, sharing: Sharing) -> Pool {
    pool.set([1, 2, 3].map(address).into_iter(), sharing);
    (1..=3).for_each(|it| pool.note_answer(address(it)));
    pool
}

/// The first choice for each of these clients.
fn firsts<const N: usize>(pool: &Pool, clients: [u8; N], now: Instant) -> [SocketAddr; N] {
    clients.map(|it| pool.choose(address(it).ip(), now)[0])
}

fn relay(protocol: Protocol, pool: &Arc<Pool>, target: SocketAddr) -> (Relay, SocketAddr) {
    let address = SocketAddrV6::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped(), 0, 0, 0);
    let relay = Relay::bind(protocol, address, |_| false, slots()).unwrap();
    pool.set([target].into_iter(), Sharing::First);
    relay.set_pool(pool.clone());
    let front = (Ipv4Addr::LOCALHOST, relay.port).into();
    (relay, front)
}

#[test]
fn flows_are_shared_among_the_addresses_that_work() {
    let now = Instant::now();
    for (sharing, wanted) in [(Sharing::First, [2; 4]), (Sharing::InTurn, [2, 3, 2, 3])] {
        let pool = working(Pool::probed(), sharing);
        pool.note_failure(address(1), &ErrorKind::TimedOut.into(), now);
        assert_eq!(firsts(&pool, [9; 4], now), wanted.map(address));
        assert_eq!(pool.problem(now + GRACE), None);
    }
    let pool = working(Pool::probed(), Sharing::ByCaller);
    let clients: [u8; 32] = std::array::from_fn(|it| it as u8);
    let chosen = firsts(&pool, clients, now);
    assert_eq!(firsts(&pool, clients, now), chosen);
    assert!((1..=3).all(|it| chosen.contains(&address(it))));
}

#[test]
fn only_an_address_that_is_new_or_has_failed_is_probed() {
    let (pool, now) = (working(Pool::probed(), Sharing::First), Instant::now());
    assert_eq!(pool.take_due(now + 1_000 * GRACE), []);
    pool.set([4, 1, 2].map(address).into_iter(), Sharing::First);
    pool.note_failure(address(2), &ErrorKind::TimedOut.into(), now);
    assert_eq!(pool.take_due(now), [4, 2].map(address));
    assert_eq!(pool.take_due(now), []);
    assert_eq!(firsts(&pool, [9], now), [address(1)]);
}

#[test]
fn an_open_connection_excuses_all_refusals_and_one_silence() {
    let now = Instant::now();
    for (error, wanted) in [
        (ErrorKind::ConnectionRefused, [true, true]),
        (ErrorKind::TimedOut, [true, false]),
    ] {
        let pool = Pool::probed();
        pool.set([address(1)].into_iter(), Sharing::First);
        let _open = pool.note_connection(address(1));
        let is_ready = wanted.map(|_| {
            pool.note_failure(address(1), &error.into(), now);
            pool.problem(now + GRACE).is_none()
        });
        assert_eq!(is_ready, wanted, "{error}");
    }
}

#[test]
fn a_silent_udp_address_is_left_and_tried_again_later() {
    let (pool, now) = (working(Pool::default(), Sharing::First), Instant::now());
    pool.await_answer(address(1), now);
    for (after, wanted) in [(Duration::ZERO, 1), (GRACE, 2), (GRACE + AVOIDANCE, 1)] {
        assert_eq!(firsts(&pool, [9], now + after), [address(wanted)]);
        assert_eq!(pool.keeps(address(1), now + after), wanted == 1);
    }
}

#[tokio::test]
async fn a_call_finds_a_dead_target_and_a_probe_its_return_unseen_by_the_server() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let (target, pool) = (socket.local_addr().unwrap(), Arc::new(Pool::probed()));
    let (_relay, front) = relay(Protocol::Tcp, &pool, target);
    pool.note_answer(target);
    let call = async { TcpStream::connect(front).await?.read_u8().await };
    call.await.unwrap_err();
    let problem = pool.problem(Instant::now() + GRACE).unwrap();
    assert!(problem.ends_with("refuses connections"), "{problem}");

    let server: TcpListener = socket.listen(8).unwrap();
    pool.probe(target).await;
    assert_eq!(pool.problem(Instant::now() + GRACE), None);
    let direct = TcpStream::connect(target).await.unwrap();
    let (_, first) = server.accept().await.unwrap();
    assert_eq!(first, direct.local_addr().unwrap());
}

#[tokio::test]
async fn udp_is_answered_from_any_port_of_the_target_and_tftp_goes_on_there() {
    let bind = async |address| UdpSocket::bind((address, 0)).await.unwrap();
    let receive = async |socket: &UdpSocket| {
        let mut buffer = [0; 2];
        let received = timeout(Duration::from_secs(60), socket.recv_from(&mut buffer)).await;
        (buffer[1], received.unwrap().unwrap().1)
    };
    let (server, transfer) = (bind("127.0.0.1").await, bind("127.0.0.1").await);
    let (client, other_host) = (bind("127.0.0.1").await, bind("127.0.0.2").await);
    let (_relay, front) = relay(Protocol::Udp, &Arc::default(), server.local_addr().unwrap());
    for _ in 0..2 {
        client.send_to(&[0, 1], front).await.unwrap();
        let (_, back) = receive(&server).await;
        other_host.send_to(&[0, 5], back).await.unwrap();
        transfer.send_to(&[0, 3], back).await.unwrap();
        assert_eq!(receive(&client).await, (3, front));
        client.send_to(&[0, 4], front).await.unwrap();
        assert_eq!(receive(&transfer).await, (4, back));
    }
}
