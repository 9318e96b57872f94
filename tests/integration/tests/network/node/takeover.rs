//! The data path outlives its daemon: restarts, upgrades, size changes, a reboot, a second daemon.

use std::{
    fs,
    io::ErrorKind,
    net::{Ipv6Addr, TcpStream},
    os::unix::fs::symlink,
    path::PathBuf,
    process::Command,
    thread,
    time::Duration,
};

use aya::maps::{Array, Map, MapData, ProgramArray};
use netmanager_api::{
    cni::{Reply, Request},
    table::{Backend, BackendState::Ready},
};
use nix::{
    mount::{MntFlags, umount2},
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use weft_tests::{
    mesh::{BarePod, Node},
    topology,
    traffic::{call, echo},
    wait_for,
};

mod load;

use self::load::{Load, Report};
use super::machine::{self, SOON, VIP4, table, vip6};

/// Duration of load before and after the event under test.
const CALM: Duration = Duration::from_millis(500);
/// Long enough for a call on one machine, short enough to wait for one that is dropped.
const A_MOMENT: Duration = Duration::from_millis(300);

/// The error output of a failed start.
fn refusal(node: &Node, command: &mut Command) -> String {
    let output = node.netns.output(command).unwrap();
    assert!(!output.status.success(), "{command:?} started");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn unharmed(report: &Report) {
    assert_eq!(report.opened.failures, [] as [&str; 0], "{report:?}");
    assert_eq!(report.kept.failures, [] as [&str; 0], "{report:?}");
    assert_eq!(report.retransmitted, 0, "{report:?}");
    assert!(
        report.opened.requests > 100 && report.kept.requests > 100,
        "{report:?}"
    );
    eprintln!("{report:?}");
}

/// Moves a node to larger maps twice, under load, after `calls` connections have closed. `WEFT_TEST_PREVIOUS` may name the
/// daemon of the previous release, which then runs before each move.
fn maps_change_under_load(label: &str, args: &[&str], calls: usize) {
    let previous = std::env::var_os("WEFT_TEST_PREVIOUS").map(PathBuf::from);
    let mut node = machine::prepare(label, &[&["--flows", "1024"], args].concat());
    node.program.clone_from(&previous);
    machine::run_first(&mut node);
    let (client, server) = (node.attach("c"), node.server("server"));
    node.follow(&table(2, vec![server.backend(0, Ready)]));
    for _ in 0..calls {
        call(&client.netns, vip6()).unwrap();
    }
    let load = Load::start(&client, &server);
    thread::sleep(CALM);
    for flows in [2048, 4096] {
        node.kill();
        node.program = None;
        node.args[1] = flows.to_string();
        node.run_ready();
        let map = MapData::from_pin(node.path("bpf/v2/maps/FLOWS")).unwrap();
        assert_eq!(map.info().unwrap().max_entries(), flows);
        assert!(!node.path("bpf/v2/next").exists());
        thread::sleep(CALM);
        node.kill();
        node.succeed("downgrade");
        node.program.clone_from(&previous);
        node.run_ready();
    }
    unharmed(&load.end());
    let late = node.attach("late");
    assert_eq!(call(&late.netns, vip6()).unwrap().1, "server");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_changes_maps_and_is_downgraded_and_no_request_fails() {
    maps_change_under_load("layout", &[], 0);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_whose_flow_table_is_full_changes_maps_and_no_request_fails() {
    // Room for 512 connections, so the closed ones fill it.
    maps_change_under_load("layoutf", &[], 600);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_with_classifiers_changes_maps_and_no_request_fails() {
    maps_change_under_load("layoutc", &["--hook", "clsact"], 0);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_that_spliced_keeps_its_flag_and_its_connections_and_loses_the_pins() {
    let mut node = machine::start("retired", &[]);
    let (client, server) = (node.attach("c"), node.server("server"));
    node.follow(&table(2, vec![server.backend(0, Ready)]));
    let (mut open, _) = call(&client.netns, vip6()).unwrap();
    node.kill();

    // The pins of the previous release; one map stands in for all that it has in addition.
    let retired = [
        "bpf/v2/maps/SPLICE_OFFSETS",
        "bpf/v2/maps/SPLICES",
        "bpf/v2/maps/SPLICE_HALVES",
        "bpf/v2/maps/SPLICE_SOCKETS",
        "bpf/links/splice",
    ]
    .map(|pin| node.path(pin));
    let offsets = Array::<MapData, [u32; 4]>::create(1, 0).unwrap();
    offsets.pin(&retired[0]).unwrap();
    let offsets = MapData::from_pin(&retired[0]).unwrap();
    for pin in &retired[1..] {
        offsets.pin(pin).unwrap();
    }
    let mut offsets: Array<_, [u32; 4]> = Map::Array(offsets).try_into().unwrap();
    offsets.set(0, [1; 4], 0).unwrap();
    fs::create_dir(node.path("bpf/v1")).unwrap();
    symlink("../programs", node.path("bpf/v1/programs")).unwrap();
    for newer in ["bpf/v2/maps/CALLERS", "bpf/v2/maps/TARGETS"] {
        fs::remove_file(node.path(newer)).unwrap();
    }

    node.args = vec![format!("--splice-cgroup={}", node.path("pods").display())];
    node.run_ready();
    assert!(node.log().contains("--splice-cgroup does nothing"));
    assert_eq!(offsets.get(&0, 0).unwrap(), [0; 4]);
    assert_eq!(retired.iter().find(|pin| pin.exists()), None);
    assert!(!node.path("bpf/v1").exists());
    echo(&mut open, b"still there").unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_daemon_that_is_killed_or_restarted_costs_no_request_and_no_retransmission() {
    let mut node = machine::start("restart", &[]);
    let (client, server) = (node.attach("c"), node.server("server"));
    node.follow(&table(2, vec![server.backend(0, Ready)]));
    let load = Load::start(&client, &server);
    thread::sleep(CALM);
    for signal in [Signal::SIGKILL, Signal::SIGTERM] {
        kill(Pid::from_raw(node.pid() as i32), signal).unwrap();
        node.kill();
        thread::sleep(CALM);
        node.run_ready();
    }
    unharmed(&load.end());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn sizes_that_change_across_a_restart_lose_no_flow_and_one_too_small_is_refused_by_its_option() {
    let mut node = machine::start("sizes", &[]);
    let (client, server) = (node.attach("c"), node.server("server"));
    node.follow(&table(2, vec![server.backend(0, Ready)]));
    let load = Load::start(&client, &server);
    let (mut old, _) = call(&client.netns, vip6()).unwrap();
    thread::sleep(CALM);
    for sizes in [
        [
            "--flows=8192",
            "--backends=512",
            "--slots=8192",
            "--vips=512",
        ],
        ["--flows=8192", "--backends=64", "--slots=1024", "--vips=64"],
        ["--flows=2048", "--backends=64", "--slots=1024", "--vips=64"],
    ] {
        node.kill();
        node.args = sizes
            .iter()
            .flat_map(|size| size.split('='))
            .map(str::to_owned)
            .collect();
        node.run_ready();
        echo(&mut old, b"still there").unwrap();
        thread::sleep(CALM / 2);
    }
    unharmed(&load.end());

    let backends: Vec<Backend> = (0..100)
        .map(|instance| Backend {
            addr6: Ipv6Addr::from_bits(server.addr6.to_bits() + 1_000 + u128::from(instance)),
            addr4: None,
            ..server.backend(instance, Ready)
        })
        .collect();
    node.kill();
    node.args = vec!["--backends".into(), "512".into()];
    node.run_ready();
    node.follow(&table(3, backends));
    node.kill();
    node.args = vec!["--backends".into(), "64".into()];
    let stderr = refusal(&node, &mut node.command("state", "cni.sock"));
    assert!(stderr.contains("--backends 64 is too small"), "{stderr}");
    assert!(stderr.contains("102 are in use"), "{stderr}");
    node.args = Vec::new();
    node.run_ready();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_second_daemon_is_refused_and_told_which_process_is_the_first() {
    let node = machine::start("second", &[]);
    let first = format!("(process {})", node.pid());
    for state in ["state", "state2"] {
        let mut second = node.command(state, "other.sock");
        let stderr = refusal(&node, &mut second);
        assert!(
            stderr.contains("another NetManager") && stderr.contains(&first),
            "{state}: {stderr}"
        );
    }
    let stderr = refusal(&node, &mut node.subcommand("downgrade"));
    assert!(stderr.contains(&first), "{stderr}");
    assert_eq!(node.ask(&Request::Status), Reply::Done);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn one_update_switches_every_link_of_a_node() {
    let mut node = machine::start("switch", &[]);
    let server = node.server("server");
    node.follow(&table(2, vec![server.backend(0, Ready)]));
    let clients = ["a", "b", "c"].map(|name| node.attach(name));
    let connects = |pod: &BarePod| {
        let connect = || TcpStream::connect_timeout(&(VIP4, 80).into(), A_MOMENT).map(drop);
        pod.netns.run(connect).map_err(|error| error.kind())
    };
    for client in &clients {
        call(&client.netns, VIP4).unwrap();
    }
    let slots = MapData::from_pin(node.path("bpf/programs/PROGRAMS")).unwrap();
    let mut slots: ProgramArray<MapData> = Map::ProgramArray(slots).try_into().unwrap();
    // The program of pods goes, and a dispatcher without one drops.
    slots.clear_index(&0).unwrap();
    for client in &clients {
        assert_eq!(connects(client), Err(ErrorKind::TimedOut));
    }
    node.kill();
    node.run_ready();
    for client in &clients {
        call(&client.netns, VIP4).unwrap();
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_that_rebooted_without_its_agent_is_back_on_its_last_table() {
    let mut node = machine::start("reboot", &[]);
    let before = node.attach("b");
    // The leads know the endpoint that this node will make next.
    let number = before.attachment.endpoint() + 1;
    let addr6 = Ipv6Addr::from_bits(before.addr6.to_bits() + 1);
    let next = Backend {
        addr6,
        addr4: None,
        ..before.backend(0, Ready)
    };
    node.follow(&table(2, vec![next]));
    node.wait_saved(2);

    node.kill();
    drop(before);
    node.netns.ip("link delete weft-node").unwrap();
    umount2(&node.path("bpf"), MntFlags::MNT_DETACH).unwrap();
    fs::remove_file(node.path("table.json")).unwrap();
    // A power cut leaves a file empty that was not synced.
    fs::write(node.path("state/applied.json"), "").unwrap();
    node.run_ready();
    let (server, client) = (node.attach("s"), node.attach("c"));
    assert_eq!(
        (server.attachment.endpoint(), server.addr6),
        (number, addr6)
    );
    server.serve("server");
    assert_eq!(call(&client.netns, vip6()).unwrap().1, "server");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn endpoint_numbers_go_on_after_all_that_were_given_when_state_or_pins_are_lost() {
    let mut node = machine::start("numbers", &[]);
    let kept = node.attach("k");
    let released = node.attach("r");
    let key = released.attachment.key.clone();
    assert_eq!(node.ask(&Request::Release { key }), Reply::Done);
    let highest = released.attachment.endpoint();
    assert!(highest > kept.attachment.endpoint());
    node.wait_saved(1);
    node.kill();
    fs::remove_file(node.path("state/attachments.json")).unwrap();
    node.run_ready();
    let next = node.attach("n").attachment.endpoint();
    assert!(next > highest, "{next}");

    // All is lost but what the leads know.
    node.kill();
    node.netns.ip("link delete weft-node").unwrap();
    umount2(&node.path("bpf"), MntFlags::MNT_DETACH).unwrap();
    fs::remove_dir_all(node.path("state")).unwrap();
    let own = Backend {
        addr6: Ipv6Addr::from_bits(kept.addr6.to_bits() + 70),
        addr4: None,
        ..kept.backend(0, Ready)
    };
    node.write_table(&table(2, vec![own]));
    node.run_ready();
    let next = node.attach("z").attachment.endpoint();
    assert_eq!(next, kept.attachment.endpoint() + 71);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_mtu_of_the_underlay_is_followed() {
    let mut node = machine::prepare("mtu", &["--underlay", "192.0.2.1"]);
    node.netns
        .ip("link add up0 mtu 1500 type veth peer name up1")
        .unwrap();
    for device in ["up0", "up1"] {
        node.netns.ip(&format!("link set {device} up")).unwrap();
    }
    topology::address(&node.netns, "up0", "192.0.2.1/24").unwrap();
    machine::run_first(&mut node);
    assert_eq!(
        node.attach("a").attachment.result["interfaces"][1]["mtu"],
        1_420
    );
    for (underlay, own) in [(1_400, 1_320), (9_000, 8_920)] {
        node.netns
            .ip(&format!("link set up0 mtu {underlay}"))
            .unwrap();
        wait_for("the node endpoint follows", SOON, || {
            let link = node.netns.ip("-o link show weft-node").unwrap();
            link.contains(&format!("mtu {own} ")).then_some(())
        });
        let pod = node.attach(&format!("p{own}"));
        assert_eq!(pod.attachment.result["interfaces"][1]["mtu"], own);
    }
}
