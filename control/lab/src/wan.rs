//! The WAN: a forwarder that holds each packet for the one-way delay between its sites.
//!
//! ```text
//!  router-cloud ---\                              /--- router-fog
//!                   >-- policy route --> TUN `wan` --- main table
//!  router-edge  ---/         (this program reads, waits, writes back)
//! ```
//!
//! Kernels without netem are common, so the lab brings its own and behaves alike everywhere. The device is
//! made by the lab and outlives this program: while it is down packets are dropped, never let through early.

mod line;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io::{self, ErrorKind},
    net::IpAddr,
    os::fd::AsFd,
    time::{Duration, Instant},
};

use nix::{
    poll::{PollFd, PollFlags, ppoll},
    sys::time::TimeSpec,
};
use tun_rs::{DeviceBuilder, SyncDevice};

use self::line::Line;
use crate::{
    error::LabError,
    folder::Lab,
    spec::{Spec, site_of},
};

/// The TUN device in the WAN's namespace.
pub const DEVICE: &str = "wan";
/// The largest packet, bytes: that of an Ethernet LAN, and room.
const LARGEST: usize = 2048;
/// The packets that one pass reads, so that senders who outpace the forwarder cannot keep it from delivering.
const BATCH: usize = 256;
/// One thread carries the packets of all processes. With an equal share of a busy CPU it would fall behind by seconds.
const NICE: i32 = -15;

/// The one-way delay from one site to another, if the WAN joins them.
type Delays = Box<dyn Fn(u8, u8) -> Option<Duration>>;

/// The lines between all sites.
struct Wan {
    delays: Delays,
    /// Only lines in recent use, because each pass visits all of them.
    lines: BTreeMap<(u8, u8), Line>,
}

impl Wan {
    fn new(spec: Spec) -> Self {
        Self::with(Box::new(move |from, to| spec.delay(from, to)))
    }

    fn with(delays: Delays) -> Self {
        let lines = BTreeMap::new();
        Self { delays, lines }
    }

    /// Takes a packet onto the line between its sites; one that is not from a site to another is dropped.
    fn take(&mut self, packet: &[u8], now: Duration) {
        let Some((from, to)) = sites(packet) else {
            return;
        };
        match self.lines.entry((from, to)) {
            Entry::Occupied(line) => line.into_mut().push(packet, now),
            Entry::Vacant(place) => {
                if let Some(delay) = (self.delays)(from, to) {
                    place.insert(Line::new(delay)).push(packet, now);
                }
            }
        }
    }

    /// The arrival time of the next packet.
    fn next(&self) -> Option<Duration> {
        self.lines.values().filter_map(Line::next).min()
    }
}

/// The numbers of the sites that a packet goes from and to.
fn sites(packet: &[u8]) -> Option<(u8, u8)> {
    let site_at = |offset: usize| {
        let rest = packet.get(offset..)?;
        site_of(match packet[0] >> 4 {
            4 => IpAddr::from(*rest.first_chunk::<4>()?),
            _ => IpAddr::from(*rest.first_chunk::<16>()?),
        })
    };
    match packet.first()? >> 4 {
        4 => site_at(12).zip(site_at(16)),
        6 => site_at(8).zip(site_at(24)),
        _ => None,
    }
}

/// Forwards until it is killed.
pub(crate) fn run(lab: &str) -> Result<(), LabError> {
    let spec = Lab::find(Some(lab))?.manifest()?.spec;
    tracing::info!(delays = ?spec.delays, "the lab's WAN emulator is forwarding packets between sites");
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::warn!(%error, "failed to raise the WAN emulator's priority: delays grow on a busy machine");
    }
    forward(&mut Wan::new(spec))
}

/// Forwards between sites with one uniform delay, on the device in the caller's namespace, for as long as the device
/// exists.
///
/// # Errors
/// If the device does not exist.
pub fn forward_between(sites: &[u8], one_way: Duration) -> Result<(), LabError> {
    let sites = sites.to_vec();
    let delay = move |from, to| (sites.contains(&from) && sites.contains(&to)).then_some(one_way);
    forward(&mut Wan::with(Box::new(delay)))
}

fn forward(wan: &mut Wan) -> Result<(), LabError> {
    let device = DeviceBuilder::new()
        .name(DEVICE)
        .inherit_enable_state()
        .build_sync()
        .and_then(|device| device.set_nonblocking(true).map(|()| device))
        .map_err(LabError::file("/dev/net/tun"))?;
    pass(&device, wan).map_err(LabError::file("/dev/net/tun"))
}

fn pass(device: &SyncDevice, wan: &mut Wan) -> io::Result<()> {
    let start = Instant::now();
    let mut buffer = vec![0; LARGEST];
    let mut reported = Duration::ZERO;
    loop {
        wait(
            device,
            wan.next().map(|due| due.saturating_sub(start.elapsed())),
        )?;
        for _ in 0..BATCH {
            match device.recv(&mut buffer) {
                Ok(length) => wan.take(&buffer[..length], start.elapsed()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        let now = start.elapsed();
        for line in wan.lines.values_mut() {
            while let Some(packet) = line.pop(now) {
                // The kernel refuses what it would drop anyway (the far side is gone).
                let _ = device.send(&packet);
            }
        }
        if now > reported + Duration::from_secs(1) {
            reported = now;
            for (pair, line) in &mut wan.lines {
                let dropped = line.take_dropped();
                if dropped > 0 {
                    tracing::warn!(
                        ?pair,
                        dropped,
                        "dropped packets: the WAN queue between two sites is full"
                    );
                }
            }
            wan.lines.retain(|_, line| line.next().is_some());
        }
    }
}

/// Waits until the device has a packet or the time is over.
fn wait(device: &SyncDevice, time: Option<Duration>) -> io::Result<()> {
    let mut descriptors = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
    match ppoll(&mut descriptors, time.map(TimeSpec::from), None) {
        Ok(_) | Err(nix::Error::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(source: [u8; 4], destination: [u8; 4]) -> Vec<u8> {
        let mut packet = vec![0; 28];
        packet[0] = 0x45;
        packet[12..16].copy_from_slice(&source);
        packet[16..20].copy_from_slice(&destination);
        packet
    }

    #[test]
    fn a_packet_waits_as_long_as_its_sites_are_apart() {
        let mut wan = Wan::new(Spec::default());
        wan.take(&packet([100, 64, 1, 11], [100, 64, 3, 11]), Duration::ZERO);
        assert_eq!(wan.next(), Some(Duration::from_millis(15)));
        wan.take(&packet([100, 64, 3, 11], [100, 64, 2, 11]), Duration::ZERO);
        assert_eq!(wan.next(), Some(Duration::from_millis(5)));
        let mut version6 = vec![0x60; 8];
        for site in [1, 2] {
            version6.extend(std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, site, 0, 0, 0, 11).octets());
        }
        let mut wan = Wan::new(Spec::default());
        wan.take(&version6, Duration::ZERO);
        assert_eq!(wan.next(), Some(Duration::from_millis(10)));
    }

    #[test]
    fn what_is_not_between_two_sites_is_dropped() {
        let mut wan = Wan::new(Spec::default());
        for (source, destination) in [
            ([100, 127, 1, 0], [100, 64, 3, 11]),
            ([100, 64, 1, 11], [192, 0, 2, 1]),
            ([100, 64, 9, 1], [100, 64, 1, 1]),
            ([100, 64, 1, 11], [100, 64, 1, 12]),
            ([100, 64, 1, 11], [192, 168, 3, 11]),
        ] {
            wan.take(&packet(source, destination), Duration::ZERO);
        }
        let mut version6 = packet([100, 64, 1, 11], [100, 64, 3, 11]);
        version6[0] = 0x60;
        wan.take(&version6, Duration::ZERO);
        wan.take(&[0x45; 19], Duration::ZERO);
        assert_eq!(wan.next(), None);
    }
}
