//! A 1 Mbit/s link with a 200 ms round trip. `WEFT_TEST_MEGABYTES` sets the size of the mesh's state. The default of 2
//! takes longer to transfer than any small request's timeout.

use std::{
    env,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use tun_rs::{DeviceBuilder, SyncDevice};
use weft_tests::Netns;

use super::workstation::Workstation;

const BYTE: Duration = Duration::from_micros(8);
const ONE_WAY: Duration = Duration::from_millis(100);
/// The router's queue: one round trip's worth.
const QUEUE: Duration = Duration::from_millis(200);

/// Carries packets one way until a device is gone; many kernels have no netem.
fn carry(from: Arc<SyncDevice>, to: Arc<SyncDevice>) {
    let (sent, under_way) = mpsc::channel();
    thread::spawn(move || {
        let (mut packet, mut free) = ([0; 1_500], Instant::now());
        while let Ok(length) = from.recv(&mut packet) {
            let now = Instant::now();
            if free < now + QUEUE {
                free = free.max(now) + BYTE * length as u32;
                sent.send((free + ONE_WAY, packet[..length].to_vec()))
                    .unwrap();
            }
        }
    });
    thread::spawn(move || {
        for (due, packet) in under_way {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            // A line may lose it.
            let _ = to.send(&packet);
        }
    });
}

fn connect(near: &Netns, far: &Netns) {
    let [a, b] = [(near, "192.0.2.1"), (far, "192.0.2.2")].map(|(machine, address)| {
        Arc::new(
            machine
                .run(|| {
                    DeviceBuilder::new()
                        .name("line")
                        .ipv4(address, 24, None)
                        .mtu(1_500)
                        .build_sync()
                })
                .unwrap(),
        )
    });
    carry(a.clone(), b.clone());
    carry(b, a);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn goals_backups_and_snapshots_cross_a_slow_line() {
    let megabytes: u32 = env::var("WEFT_TEST_MEGABYTES").map_or(2, |it| it.parse().unwrap());
    let far = Netns::new("far").unwrap();
    let mut desk = Workstation::new("slow");
    connect(&desk.machine, &far);
    let across = |desk: &Workstation, command: &str| {
        let start = Instant::now();
        desk.run(
            Some(&far),
            &format!("WEFT_LEAD=192.0.2.1:7001 weft {command}"),
        )
        .unwrap();
        println!("weft {command}: {:.0?}", start.elapsed());
    };
    let listen = "--listen 0.0.0.0:7001 --advertise 192.0.2.1:7001";
    desk.start(
        None,
        "",
        "a",
        &format!("{listen} --mesh ca/mesh.json --peer a=192.0.2.1:7001"),
    );
    desk.soon("weft apply -f small.yaml");
    // The state holds a command twice: in the goal, and in the template of its instances.
    for part in 2..megabytes {
        desk.write_goals(&format!("near{part}"), 5, 100_000);
        desk.done(&format!("weft apply -f near{part}.yaml"));
    }
    desk.write_goals("far", 10, 100_000);
    across(&desk, "apply -f far.yaml");
    across(&desk, "backup --out backup");
    let size: u32 = desk.done("wc -c <backup").trim().parse().unwrap();
    assert!(size >= megabytes * 1_000_000, "{size}");
    println!("the backup has {size} bytes");

    // A recovery leaves a snapshot and no log.
    desk.kill("a");
    desk.done("weft lead recover --data data-a --accept-loss");
    desk.start(None, "", "a", listen);
    desk.soon("weft delete -f far.yaml");
    desk.start(
        Some(&far),
        "",
        "b",
        "--listen 192.0.2.2:7001 --join a=192.0.2.1:7001",
    );
    across(
        &desk,
        &format!(
            "lead add b --address 192.0.2.2:7001 --wait {}s",
            60 + 20 * megabytes
        ),
    );
    // Crosses the link twice: every majority now includes the distant lead.
    across(&desk, "restore backup");
    across(
        &desk,
        "get applications --lead 192.0.2.2:7001 | grep far-10",
    );
}
