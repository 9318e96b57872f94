//! The driver's part of egress: name resolution inside an instance, `egress: none`, and a host without nft.
//! `tests/integration/tests/network/host_network.rs` covers the packets' paths.

use std::{net::UdpSocket, os::unix::fs::symlink};

use control_model::{
    goal::{Protocol, runtime::Egress},
    publish::Publication,
};
use nix::sched::{CloneFlags, setns, unshare};

use super::*;

/// Gives the calling thread, and all that it starts, an `/etc` that it may change.
fn private_etc() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let script = "mount --make-rprivate /; dir=$(mktemp -d); mount -t tmpfs tmpfs $dir; mkdir $dir/upper $dir/work
                  mount -t overlay overlay -o lowerdir=/etc,upperdir=$dir/upper,workdir=$dir/work /etc
                  umount -l $dir; rmdir $dir
                  rm -f /etc/resolv.conf; echo 'hosts: files dns' >/etc/nsswitch.conf";
    ok("sh", &["-ec", script]);
}

/// Replaces a file by a rename, as resolvers and DHCP clients do.
fn replace(path: &str, text: &str) {
    fs::write(format!("{path}.new"), text).unwrap();
    fs::rename(format!("{path}.new"), path).unwrap();
}

/// Runs a name server on the node's loopback that answers every query with 192.0.2.`host`.
fn name_server(site: &Site, address: &'static str, host: u8) {
    ok("ip", &["-n", &site.node, "link", "set", "lo", "up"]);
    let netns = fs::File::open(site.node_netns()).unwrap();
    let bind = move || {
        setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
        UdpSocket::bind((address, 53)).unwrap()
    };
    let socket = std::thread::spawn(bind).join().unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let header = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, host];
            let answer = [&query[..2], &header, &query[12..length], &record].concat();
            socket.send_to(&answer, client).unwrap();
        }
    });
}

/// The output of a shell command in an instance's namespaces.
fn inside(site: &Site, id: &InstanceId, script: &str) -> String {
    let (pid, script) = (site.pid(id).to_string(), format!("{script} || true"));
    ok("nsenter", &["-t", &pid, "-m", "-n", "sh", "-c", &script])
}

fn serve(driver: &LocalDriver, id: &InstanceId, egress: Egress) -> Status {
    let mut run = shell(SERVER);
    run.runtime.egress = egress;
    bring_up(driver, id, &run)
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn names_resolve_by_the_hosts_loopback_resolver_whichever_file_names_it() {
    private_etc();
    let site = Site::new();
    for (address, host) in [("127.0.0.53", 1), ("127.0.1.1", 2), ("::1", 3)] {
        name_server(&site, address, host);
    }
    replace("/etc/stub.conf", "nameserver 127.0.0.53\n");
    symlink("stub.conf", "/etc/resolv.conf").unwrap();
    let driver = site.open();
    assert_eq!(serve(&driver, &id(1), Egress::Host).reason, "");
    let resolves_to = |address: &str| {
        inside(&site, &id(1), "getent -s dns ahostsv4 web.example").starts_with(address)
    };
    assert!(resolves_to("192.0.2.1 "));

    replace(
        "/etc/stub.conf",
        "nameserver 127.0.0.53\nsearch corp.example\n",
    );
    wait_for("the new search list", || {
        inside(&site, &id(1), "cat /etc/resolv.conf").contains("search corp.example")
    });
    assert!(resolves_to("192.0.2.1 "));

    // From another mount namespace than the instance's, this detaches its mount.
    replace("/etc/resolv.conf", "nameserver 127.0.1.1\n");
    wait_for("the new server", || resolves_to("192.0.2.2 "));
    assert_eq!(
        fs::read_to_string("/etc/resolv.conf").unwrap(),
        "nameserver 127.0.1.1\n"
    );

    let on_node = |script: &str| ok("ip", &["netns", "exec", &site.node, "sh", "-ec", script]);
    on_node("iptables -P INPUT DROP; iptables -A INPUT -i lo -j ACCEPT");
    wait_for("a rule for the relay", || {
        on_node("iptables -S").contains("weft")
    });
    assert!(resolves_to("192.0.2.2 "));
    on_node(
        "nft 'add table ip own; add chain ip own in { type filter hook input priority 0; policy drop; }'",
    );
    wait_for("a warning", || {
        status(&driver, &id(1))
            .reason
            .contains("`ip own in` drops queries")
    });
    on_node("nft flush ruleset");

    drop(driver);
    fs::create_dir_all(format!("/etc/netns/{}", site.node)).unwrap();
    replace(
        &format!("/etc/netns/{}/resolv.conf", site.node),
        "nameserver ::1\n",
    );
    let driver = site.open();
    wait_for("the node's own server", || resolves_to("192.0.2.3 "));
    stop_and_wait(&driver, &id(1));
    assert_eq!(
        ok(
            "ip",
            &["netns", "exec", &site.node, "nft", "list", "ruleset"]
        ),
        ""
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_has_one_name_server_for_services_and_all_other_names() {
    private_etc();
    replace("/etc/resolv.conf", "nameserver 127.0.0.53\n");
    let (site, driver) = containers::site_with(&image::TestImage::new());
    name_server(&site, "127.0.0.53", 1);
    image::serve(&driver, &id(1), &image::of_image("app:1"));
    let exec = |script: &str| image::exec(&driver, &id(1), script);
    assert_eq!(
        exec("grep ^nameserver /etc/resolv.conf"),
        "nameserver 127.0.0.11\n"
    );
    for (name, address) in [("ratings.", "10.24.0.7"), ("web.example", "192.0.2.1")] {
        containers::assert_has(
            &exec(&format!("echo $(nslookup -type=a {name})")),
            &[address],
        );
    }
    image::remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn egress_is_closed_by_the_goal_by_the_settings_and_with_a_reason_without_nft() {
    private_etc();
    let site = Site::new();
    let has_egress = |epoch| inside(&site, &id(epoch), "ip route").contains("default");
    let nft = ok(
        "sh",
        &["-c", "realpath $(PATH=$PATH:/usr/sbin command -v nft)"],
    );
    ok("mount", &["--bind", "/dev/null", nft.trim()]);
    let driver = site.open();
    let reason = serve(&driver, &id(1), Egress::Host).reason;
    assert_eq!(
        reason,
        "no egress: the program nft is missing: install the package nftables"
    );
    assert_eq!(serve(&driver, &id(2), Egress::None).reason, "");
    assert!(!has_egress(1));

    ok("umount", &[nft.trim()]);
    wait_for("the reason ends", || {
        status(&driver, &id(1)).reason.is_empty()
    });
    assert_eq!([1, 2].map(has_egress), [true, false]);

    driver.publish(&[Publication {
        reach: Default::default(),
        restricted_vips: Vec::new(),
        service: id(1).service,
        protocol: Protocol::Tcp,
        port: 80,
        vips: vec!["10.24.0.7".parse().unwrap()],
        vip_port: 80,
    }]);
    let hosts = driver.subscribe().hosts;
    wait_for("the port's status", || {
        !hosts.borrow()["edge-1"].ports.is_empty()
    });
    assert!(
        hosts.borrow()["edge-1"].ports[0]
            .error
            .contains("NetManager")
    );

    drop(driver);
    let mut config = site.config();
    config.egress = Egress::None;
    let driver = LocalDriver::open(&config, site.own()).unwrap();
    assert_eq!(serve(&driver, &id(3), Egress::Host).reason, "");
    wait_for("the first is closed", || !has_egress(1));
    assert!(!has_egress(3));
    for epoch in 1..=3 {
        stop_and_wait(&driver, &id(epoch));
    }
}
