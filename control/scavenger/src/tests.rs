use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::Command,
};

use super::*;
use crate::rate::RoundTrip;

const LINE_BYTES_S: f64 = 1e6;
const SETTLED: Duration = Duration::from_secs(6);
const END: Duration = Duration::from_secs(10);

/// Downloads over 8 Mbit/s with a deep buffer; returns the share of the line and the sender's longest round trip, once they have settled.
fn download(timestamps: &str) -> (f64, f64) {
    // SAFETY: it takes no pointer, and moves only this thread.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
    fs::write("/proc/sys/net/ipv4/tcp_timestamps", timestamps).unwrap();
    // A queue on the way out would hold the sender back, which a modem's does not.
    let line = "ip link set lo up mtu 1500 gso_max_segs 1 && ip link add line up type ifb \
        && tc qdisc add dev line root tbf rate 8mbit burst 3k latency 5s && tc qdisc add dev lo ingress \
        && tc filter add dev lo ingress u32 match u32 0 0 action mirred egress redirect dev line";
    assert!(
        Command::new("sh")
            .args(["-c", line])
            .status()
            .unwrap()
            .success()
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // BBR would keep the queue short by itself.
    rustix::net::sockopt::set_tcp_congestion(&listener, "reno").unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    let sender = OwnedFd::from(server.try_clone().unwrap());
    thread::spawn(move || while server.write_all(&[0; 4_096]).is_ok() {});
    let scavenger = Scavenger::start();
    scavenger.watch(&client);
    let (start, mut bytes, mut longest_s) = (Instant::now(), 0, 0.0_f64);
    while start.elapsed() < END {
        let length = client.read(&mut [0; 16_384]).unwrap();
        if start.elapsed() > SETTLED
            && let RoundTrip::Seconds(rtt_s) = socket::read(&sender).unwrap().sent.round_trip
        {
            (bytes, longest_s) = (bytes + length, longest_s.max(rtt_s));
        }
    }
    let capacity = LINE_BYTES_S * END.saturating_sub(SETTLED).as_secs_f64();
    (bytes as f64 / capacity, longest_s)
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_download_keeps_the_queue_short_with_and_without_timestamps() {
    let runs = ["0", "1"].map(|it| (it, thread::spawn(move || download(it))));
    for (timestamps, run) in runs {
        let (share, rtt_s) = run.join().unwrap();
        assert!(
            share > 0.7 && rtt_s < 0.4,
            "tcp_timestamps={timestamps}: {share} of the line, {rtt_s} s"
        );
    }
}
