//! Real gRPC, MQTT and PostgreSQL clients cause no ejection while all is well, and recover from a lost cluster.
//!
//! Each service has a replica in every cluster. Failover ends the connections to the lost one. The replicas do not know each other.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{
    START,
    app::App,
    client::Client,
    stage::{Stage, eventually},
    users,
};
use crate::demo::{
    mesh::{Mesh, text, vip},
    report::seconds,
};

const HEALTHY: Duration = Duration::from_mins(10);
/// The nodes report every five seconds.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Failover follows the lease of 10 s, and a client may pause before its next connection.
const RECOVERY: Duration = Duration::from_secs(30);
/// Subscribers per protocol. All but one run in 40 has one in the lost cluster.
const KEPT: usize = 9;

const SERVERS: &str = r#"
  services:
    - name: grpc
      command: [sh, -c, 'exec etcd --data-dir "$(mktemp -d)" --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://localhost:2379']
      ports: [{ name: grpc, port: 2379 }]
      PLACE
    - name: mqtt
      command: [mosquitto, -c, /run/mosquitto.conf]
      files: [{ path: /run/mosquitto.conf, content: "listener 1883\nallow_anonymous true\nsys_interval 1\n" }]
      ports: [{ name: mqtt, port: 1883 }]
      PLACE
    - name: postgres
      command: [sh, -ec, 'PATH=$(echo /usr/lib/postgresql/*/bin | tr " " :):$PATH; cd "$(mktemp -d)"; initdb -N -A trust -D data; echo "host all all all trust" >>data/pg_hba.conf; exec postgres -D data -h "*" -k ""']
      user: postgres
      ports: [{ name: sql, port: 5432 }]
      PLACE
"#;
const PLACE: &str =
    "spread: cluster\n      replicas: 3\n      requests: { cpu: 100m, memory: 256Mi }";

struct Protocol {
    service: &'static str,
    /// Keeps one connection without a timeout, and prints `mark` every second or two.
    kept: &'static str,
    mark: &'static str,
    /// Short connections, slow calls, and flows that never get a response.
    others: &'static [&'static str],
}

const PROTOCOLS: [Protocol; 3] = [
    Protocol {
        service: "default/stress/grpc",
        kept: r#"{ echo watch quiet; while sleep 1; do echo progress; done; } | etcdctl --endpoints "$2:2379" --keepalive-time 1h watch -i"#,
        mark: "progress notify",
        others: &[
            r#"etcdctl --endpoints "$2:2379" put key value"#,
            r#"timeout 20 etcdctl --endpoints "$2:2379" watch never"#,
        ],
    },
    Protocol {
        service: "default/stress/mqtt",
        kept: r#"stdbuf -oL mosquitto_sub -h "$2" -t '$SYS/broker/uptime'"#,
        mark: "seconds",
        others: &[
            r#"mosquitto_pub -h "$2" -q 1 -t once -m hello"#,
            r#"mosquitto_pub -h "$2" -t one-way -m hello --repeat 30 --repeat-delay 2"#,
            r#"mosquitto_sub -h "$2" -t never -W 20"#,
        ],
    },
    Protocol {
        service: "default/stress/postgres",
        kept: r#"printf '%s\n' "select 'alive' \\watch 1" | psql -At -h "$2" -U postgres"#,
        mark: "alive",
        others: &[
            r#"psql -h "$2" -U postgres -c 'select 1'"#,
            r#"psql -h "$2" -U postgres -c 'select pg_sleep(8)'"#,
        ],
    },
];

pub(super) fn show(stage: Stage<'_>) -> Result<()> {
    let mesh = stage.mesh;
    mesh.round_trips_measured(START)?;
    let mut app = App::new(mesh, "stress", &SERVERS.replace("PLACE", PLACE));
    app.apply()?;
    users::admit(mesh, &PROTOCOLS.map(|it| it.service))?;
    mesh.settled(START)?;
    let (mut kept, mut others) = (Vec::new(), Vec::new());
    for (at, protocol) in PROTOCOLS.iter().enumerate() {
        let address = vip(&mesh.get("services")?, protocol.service, "balanced", 4)?;
        let commands = [protocol.kept; KEPT]
            .into_iter()
            .chain(protocol.others.iter().copied());
        for (number, command) in commands.enumerate() {
            let script = format!(r#"while [ -e "$1" ]; do {command}; sleep 1; done"#);
            let client = Client::start(
                mesh,
                &format!("stress-{at}-{number}"),
                &script,
                &address.to_string(),
            )?;
            match number < KEPT {
                true => kept.push((protocol, client)),
                false => others.push(client),
            }
        }
    }
    let marks = || -> Result<Vec<usize>> {
        let outputs = kept.iter();
        outputs
            .map(|(of, client)| Ok(client.output()?.matches(of.mark).count()))
            .collect()
    };
    let go_on = |before: &[usize]| {
        eventually("every kept connection delivers", || {
            for ((now, before), (of, client)) in marks()?.iter().zip(before).zip(&kept) {
                ensure!(
                    now > before,
                    "{}: {:?}",
                    of.service,
                    client.output()?.lines().last()
                );
            }
            Ok(())
        })
    };
    go_on(&vec![0; kept.len()])?;
    stage.report.step("ten minutes of healthy clients");
    stage.claim("no service is degraded, and no replica is ejected", || {
        healthy(stage)
    });
    stage.report.step("the fog is cut off");
    mesh.lab("cut", &["fog"])?;
    let cut = Instant::now();
    // Failover needs room for a second replica in another cluster.
    for port in [2379, 1883, 5432] {
        let ports = format!("{port} }}]");
        app.change(&format!("{ports}\n      spread: cluster"), &ports)?;
    }
    app.submit()?;
    stage.report.check("all three protocols recover", || {
        // A hanging client must not pass by what was under way.
        thread::sleep(Duration::from_secs(2));
        go_on(&marks()?)?;
        ensure!(cut.elapsed() < RECOVERY, "{}", seconds(cut.elapsed()));
        Ok(seconds(cut.elapsed()))
    });
    mesh.lab("heal", &["fog"]).map(drop)
}

fn healthy(Stage { mesh, .. }: Stage<'_>) -> Result<()> {
    let (end, mut loads) = (Instant::now() + HEALTHY, Vec::new());
    while Instant::now() < end {
        thread::sleep(REPORT_INTERVAL);
        loads = mesh.list(&["top", "stress"])?;
        for load in &loads {
            let cause = text(&load["degraded"], "code");
            ensure!(["", "kept_connections"].contains(&cause), "{load}");
        }
    }
    let is_measured = |load: &serde_json::Value| {
        load["responses"]["median_us"].is_u64() || load["responses"]["is_untimed"] == true
    };
    ensure!(loads.iter().all(is_measured), "{loads:?}");
    never_ejected(mesh)
}

/// Reads the nodes' logs, because an ejection may be shorter than a report's interval.
pub(super) fn never_ejected(mesh: &Mesh) -> Result<()> {
    for log in fs::read_dir(mesh.dir().join("log"))? {
        let text = fs::read_to_string(log?.path())?;
        let ejection = text.lines().find(|it| it.contains("ejected a backend"));
        ensure!(ejection.is_none(), "{ejection:?}");
    }
    Ok(())
}
