//! Backends outside the mesh, on the LANs of two sites behind NATs, called from a host behind a third and from Kubernetes.

use std::{fs, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_rig::{outcome::Outcome, wait::wait};

use super::{pods, refuses, says};
use crate::{
    demo::{
        mesh::{Mesh, vip},
        report::seconds,
    },
    host,
    kubernetes::{lab::KUBERNETES, sites::Sites},
    lan::{ADDRESS, Device},
    registry::images,
};

mod names;

const NAME: &str = "db.plant.internal";
const NEXT_ADDRESS: &str = "192.168.250.21";
const TTL: Duration = Duration::from_secs(5);
const IMAGE: &str = "localhost/postgres:15";
const POSTGRES: &str = "$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)";
/// Names that no forwarder may or can follow, each with a part of its condition. Nothing listens at port 9.
const FAULTS: [(&str, &str, &str); 6] = [
    ("loopback", "127.0.0.1", "is a loopback address"),
    ("link-local", "169.254.7.7", "is a link-local address"),
    ("mesh", "10.24.0.1", "is an address of the mesh"),
    ("closed", ADDRESS, "refuses connections"),
    ("absent", "192.168.250.99", "No route to host"),
    ("nameless", "", "does not resolve"),
];
/// Prints the longest time without a connection that reached the database, in twelve seconds.
const CONNECT: &str = r#"
import socket, struct, time
end, last, longest = time.time() + 12, time.time(), 0
while time.time() < end:
    try:
        with socket.create_connection(("db.plant.internal", 5432), 5) as it:
            it.sendall(struct.pack("!ii", 8, 80877103))
            assert it.recv(1) == b"S"
        longest, last = max(longest, time.time() - last), time.time()
    except (OSError, AssertionError):
        pass
    time.sleep(0.02)
print(max(longest, time.time() - last))
"#;

fn apply(mesh: &Mesh, name: &str, spec: &Value, options: &[&str]) -> Result<Outcome> {
    let file = mesh.dir().join(format!("{name}.json"));
    fs::write(&file, pods::application(name, spec).to_string())?;
    mesh.attempt(&[&["apply", "-f", &file.display().to_string()], options].concat())
}

fn exec(mesh: &Mesh, service: &str, words: &[&str]) -> Result<String> {
    let outcome = mesh.attempt(&[&["exec", &format!("shop/{service}"), "--"], words].concat())?;
    Ok(outcome.succeeded()?.stdout.trim().to_owned())
}

fn psql(mesh: &Mesh, caller: &str, input: &str) -> Result<String> {
    let script = format!(
        "({input}) | psql -At -v ON_ERROR_STOP=1 'host={NAME} user=postgres sslmode=verify-full sslrootcert=/run/ca.crt connect_timeout=10'"
    );
    exec(mesh, &format!("office/{caller}"), &["sh", "-c", &script])
}

fn server_address(mesh: &Mesh, caller: &str) -> Result<String> {
    psql(mesh, caller, "echo 'select inet_server_addr();'")
}

fn publish(device: &Device, address: &str) -> Result<()> {
    let others = FAULTS.iter().filter(|it| !it.1.is_empty());
    let others = String::from_iter(others.map(|it| format!("{} {}.plant.internal\n", it.1, it.0)));
    Ok(fs::write(
        device.dir.join("hosts/all"),
        format!("{address} {NAME}\n{others}"),
    )?)
}

fn equip(mesh: &Mesh) -> Result<[Device; 2]> {
    let [mut plant, mut mill] = [
        Device::new(mesh, "plant", 2)?,
        Device::new(mesh, "mill", 1)?,
    ];
    plant.run(&format!(
        "mkdir hosts
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={NAME} -addext subjectAltName=DNS:{NAME} -keyout tls.key -out ca.crt 2>/dev/null
        chown postgres tls.key
        runuser -u postgres -- {POSTGRES}/initdb --no-sync -A trust -D data
        echo 'hostssl all all all trust' >data/pg_hba.conf"
    ))?;
    publish(&plant, ADDRESS)?;
    plant.start(&format!(
        "setpriv --reuid postgres --regid postgres --clear-groups {POSTGRES}/postgres -D data -h '*' -k $PWD -l -c ssl_cert_file=$PWD/ca.crt -c ssl_key_file=$PWD/tls.key"
    ))?;
    plant.start(&format!(
        "dnsmasq -d -C /dev/null --no-resolv --no-hosts --local=/internal/ --hostsdir=$PWD/hosts --local-ttl={}",
        TTL.as_secs()
    ))?;
    for (device, site) in [(&mut plant, "plant"), (&mut mill, "mill")] {
        device.start(&format!(
            "{} lab mock {site}-device",
            mesh.program().display()
        ))?;
    }
    plant.resolve_for(mesh, "plant-1")?;
    plant.resolve_for(mesh, "plant-2")?;
    Ok([plant, mill])
}

fn deploy(mesh: &Mesh, plant: &Device) -> Result<()> {
    let at = |site: &str, name: &str, target: Value, port: u16| {
        let field = if target.is_array() {
            "addresses"
        } else {
            "externalName"
        };
        json!({ "name": name, field: target, "ports": [{ "name": "main", "port": port }], "constraints": { "cluster": site } })
    };
    let (mut erp, mut dns) = (
        at("plant", "erp", json!(NAME), 5432),
        at("plant", "dns", json!([ADDRESS]), 53),
    );
    (erp["replicas"], erp["spread"]) = (json!(2), json!("node"));
    dns["ports"][0]["protocol"] = json!("UDP");
    let services = [
        erp,
        dns,
        at("plant", "plant", json!([ADDRESS]), 8080),
        at("mill", "mill", json!([ADDRESS]), 8080),
    ];
    let faults = FAULTS.map(|it| at("plant", it.0, json!(format!("{}.plant.internal", it.0)), 9));
    apply(mesh, "faults", &json!({ "services": faults }), &[])?.succeeded()?;
    apply(mesh, "sites", &json!({ "services": services }), &["--wait"])?.succeeded()?;

    let files = json!([{ "path": "/run/ca.crt", "content": fs::read_to_string(plant.dir.join("ca.crt"))? }]);
    let on_host = |name| json!({ "name": name, "command": ["sleep", "infinity"], "files": files, "constraints": { "cluster": "office" } });
    let pod = json!({ "name": "pod", "image": IMAGE, "entrypoint": ["sleep", "infinity"], "files": files, "constraints": { "cluster": KUBERNETES } });
    let links = [
        ("pod", "erp"),
        ("host", "erp"),
        ("host", "dns"),
        ("host", "plant"),
        ("host", "mill"),
    ];
    let links = links.map(|(from, to)| json!({ "from": from, "to": format!("shop/sites/{to}") }));
    let office = json!({ "services": [on_host("host"), on_host("stranger"), pod], "links": links });
    apply(mesh, "office", &office, &["--wait"])?
        .succeeded()
        .map(drop)
}

pub(in crate::kubernetes) fn show(sites: &Sites) -> Result<()> {
    host::check(host::Needs::SOFTWARE)?;
    host::check(host::Needs::EXTERNAL)?;
    fs::write(
        sites.folder.join("postgres.tar"),
        images::postgres()?.archive(IMAGE)?,
    )?;
    let site = |name, nodes| json!({ "name": name, "network": "nat", "nodes": nodes, "workers": nodes > 1 });
    let clusters = [
        json!({ "name": "cloud", "lead": true }),
        site("office", 1),
        site("plant", 2),
        site("mill", 1),
    ];
    let mesh = &sites.lab(&json!({ "clusters": clusters, "default_delay": "2ms" }))?;
    share_shop(mesh)?;
    let [plant, _mill] = equip(mesh)?;
    let (cluster, report) = (sites.join_lab(mesh, &[])?, &sites.report);

    report.step("a database, a name server and two devices without Weft");
    deploy(mesh, &plant)?;
    for caller in ["host", "pod"] {
        report.check(
            &format!("psql verifies the real name from a {caller}"),
            || server_address(mesh, caller),
        );
    }
    report.check("an unlinked caller is refused", || {
        let address = vip(&mesh.get("services")?, "shop/sites/erp", "balanced", 4)?;
        let words = ["psql", &format!("host={address} connect_timeout=10")];
        refuses(exec(mesh, "office/stranger", &words), "Connection refused")
    });
    report.check(
        "two sites with the same address each get their own calls",
        || {
            for site in ["plant", "mill"] {
                let page = exec(
                    mesh,
                    "office/host",
                    &["curl", "-fsS", &format!("http://{site}.sites:8080/")],
                )?;
                says(&page, &format!("{site}-device"))?;
            }
            Ok("")
        },
    );
    report.check("a forwarder takes no commands", || {
        refuses(exec(mesh, "sites/mill", &["id"]), "takes no commands")
    });
    report.check("the name server answers over UDP", || {
        says(
            &exec(
                mesh,
                "office/host",
                &["dig", "+short", "+notcp", "@dns.sites", NAME],
            )?,
            ADDRESS,
        )
        .map(|()| "")
    });
    for (name, _, wanted) in FAULTS {
        sites.soon(&format!("the condition of {name} says: {wanted}"), || {
            let all = mesh.get("bindings")?;
            let own = all
                .iter()
                .find(|it| it["slot"] == format!("shop/faults/{name}#0"));
            says(
                &own.context("it has no instance")?["reason"].to_string(),
                wanted,
            )
        })?;
    }
    report.check("a goal that links to an empty VIP says so", || {
        let caller = json!({ "name": "a", "command": ["sleep", "infinity"], "constraints": { "cluster": "office" }, "minReadySeconds": 0 });
        let spec = json!({ "services": [caller], "links": [{ "from": "a", "to": "shop/faults/closed" }] });
        apply(mesh, "hopeful", &spec, &["--wait"])?.says("has no ready instance").map(|_| "")
    });
    mesh.attempt(&["delete", "shop/faults"])?.succeeded()?;

    report.step("a host of the plant dies, and the database gets another address");
    report.check("new connections fail for at most 2 s", || kill_host(mesh));
    thread::scope(|scope| {
        let query = scope.spawn(|| psql(mesh, "pod", "echo 'select pg_sleep(120), 42;'"));
        let idle = scope.spawn(|| {
            psql(
                mesh,
                "host",
                "echo 'select 1;'; sleep 120; echo 'select 42;'",
            )
        });
        report.check("they follow the name within its TTL", || {
            readdress(mesh, &plant)
        });
        report.check("the names' story ran to its end", || {
            names::show(sites, mesh, &cluster).map(|()| "")
        });
        for (claim, thread) in [
            ("a query of two minutes survives", query),
            ("so does an idle connection", idle),
        ] {
            report.check(claim, || {
                says(&thread.join().expect("it returns its errors")?, "42").map(|()| "")
            });
        }
    });
    Ok(())
}

/// Starts the lab's lead anew with `--share`.
fn share_shop(mesh: &Mesh) -> Result<()> {
    let script = r#"
        for pid in $(ip netns pids "$(ip netns identify)"); do
            mapfile -d '' words <"/proc/$pid/cmdline" || continue
            [ "${words[1]:-}" != lead ] || break
        done
        [ "${words[1]}" = lead ]
        log=$(readlink "/proc/$pid/fd/2")
        kill -9 "$pid"
        while compgen -G "/proc/$pid/task/*/fd/*"; do sleep 0.1; done
        setsid -f "${words[@]}" --share shop &>>"$log""#;
    mesh.say("lead-a", &["bash", "-ec", script])?;
    mesh.nodes_ready(TTL * 12).map(drop)
}

fn kill_host(mesh: &Mesh) -> Result<String> {
    thread::scope(|scope| {
        let load = scope.spawn(|| exec(mesh, "office/host", &["/usr/bin/python3", "-c", CONNECT]));
        wait("the load runs", TTL * 2, || {
            exec(
                mesh,
                "office/host",
                &["pgrep", "-f", "^/usr/bin/python3 -c"],
            )
            .map(drop)
        })?;
        mesh.say("plant-2", &["ip", "link", "set", "eth0", "down"])?;
        mesh.lab("kill", &["plant-2"])?;
        let gap_s: f64 = load.join().expect("it returns its errors")?.parse()?;
        ensure!(gap_s <= 2.0, "none succeeded for {gap_s:.1} s");
        Ok(format!("the longest gap was {gap_s:.1} s"))
    })
}

fn readdress(mesh: &Mesh, plant: &Device) -> Result<String> {
    let count = "echo \"select count(*) from pg_stat_activity where client_addr is not null;\"";
    wait("both long connections are open", TTL * 6, || {
        says(&psql(mesh, "host", count)?, "3")
    })?;
    plant.run(&format!("ip address add {NEXT_ADDRESS}/24 dev eth0"))?;
    publish(plant, NEXT_ADDRESS)?;
    let took = wait("they follow", TTL * 6, || {
        says(&server_address(mesh, "host")?, NEXT_ADDRESS)
    })?;
    // The last answer may be a whole TTL old, and a call takes a moment.
    ensure!(
        took <= TTL + Duration::from_secs(2),
        "after {}",
        seconds(took)
    );
    Ok(seconds(took))
}
