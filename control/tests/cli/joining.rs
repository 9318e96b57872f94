//! `weft setup`, `weft join` and `weft node join`, writing below `--root`.

use std::{fs, net::TcpListener, path::Path};

use weft_agent::config::{Config, WorkerConfig};
use weft_identity::{CertificateInfo, Credentials};

use crate::{
    Leads,
    diagnose::{agent, eventually},
    done, refused, text,
};

fn holder(dir: &Path) -> String {
    Credentials::load(dir).unwrap().identity.to_string()
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap()
}

/// Leads, one of which signs.
fn signing_leads() -> Leads {
    let mut leads = Leads::new();
    let issuer = "cert issue --ca ca --role lead --name a --issuer --out lead-a";
    done(leads.dir.path(), &Vec::from_iter(issuer.split(' ')));
    leads.start(true);
    leads
}

pub(crate) fn join_string(leads: &Leads, arguments: &[&str]) -> String {
    text(&leads.succeed(arguments).stdout).trim().to_owned()
}

#[test]
fn setup_writes_a_whole_mesh_once_and_refuses_another() {
    let dir = tempfile::tempdir().unwrap();
    let setup = |more: &[&str]| {
        let output = crate::command(dir.path(), &[])
            .env("WEFT_CONFIG", dir.path().join("config.yaml"))
            .args("setup --root . --address 192.0.2.1 --name no".split(' '))
            .args(more)
            .output()
            .unwrap();
        (
            output.status.success(),
            text(&output.stdout) + &text(&output.stderr),
        )
    };
    let etc = dir.path().join("etc/weft");
    let (is_done, printed) = setup(&["--prefix4", "10.0.0.0/8"]);
    assert!(
        !is_done && printed.contains("/12 to /16") && !etc.exists(),
        "{printed}"
    );
    let (is_done, printed) = setup(&["--region", "NO"]);
    assert!(is_done && printed.contains("ca/ca.key"), "{printed}");
    assert_eq!(holder(&etc.join("node")), "weft://default/node/main/no");
    assert_eq!(
        Config::load(&etc.join("agent.yaml")).unwrap().facts.region,
        "NO"
    );
    assert!(read(&etc, "lead.env").contains("--peer a=192.0.2.1:7000\n"));
    assert!(read(dir.path(), "config.yaml").contains("current: default"));

    let files = || {
        [
            "ca/ca.key",
            "agent/tls.key",
            "lead.env",
            "agent.env",
            "agent.yaml",
        ]
        .map(|it| read(&etc, it))
    };
    let before = files();
    assert!(setup(&[]).0);
    for (other, reason) in [
        (["--mesh", "other"], "another name"),
        (
            ["--cluster", "other"],
            "is weft://default/agent/main already",
        ),
        (["--region", "AT"], "facts.region is NO, not AT"),
    ] {
        let (is_done, printed) = setup(&other);
        assert!(!is_done && printed.contains(reason), "{printed}");
    }
    assert_eq!(files(), before);
}

#[test]
fn a_cluster_s_first_host_joins_without_losing_an_edit() {
    let leads = signing_leads();
    let (dir, etc) = (leads.dir.path(), leads.dir.path().join("host/etc/weft"));
    let string = join_string(&leads, &["cluster", "join-string", "dune"]);
    let join = ["join", &string, "--root", "host", "--name", "n1"];
    let (_, why) = refused(dir, &["node", "join", &string, "--root", "host"]);
    assert!(why.contains("use weft join"), "{why}");
    fs::create_dir_all(&etc).unwrap();
    let edited = "LEADS=192.0.2.9:7000\nOPTIONS=\"--metrics [::1]:9\"\n";
    fs::write(etc.join("agent.env"), edited).unwrap();
    let (_, why) = refused(dir, &join);
    assert!(why.contains("LEADS is 192.0.2.9:7000"), "{why}");
    assert_eq!(fs::read_dir(&etc).unwrap().count(), 1);

    done(dir, &[&join[..], &["--force"]].concat());
    assert_eq!(read(&etc, "agent.env.old"), edited);
    let options = "OPTIONS=--metrics [::1]:9 --node-credentials /etc/weft/node\n";
    assert!(read(&etc, "agent.env").contains(options));
    assert_eq!(holder(&etc.join("agent")), "weft://demo/agent/dune");
    assert_eq!(holder(&etc.join("node")), "weft://demo/node/dune/n1");
    let edited = read(&etc, "agent.yaml").replace("30000", "1");
    fs::write(etc.join("agent.yaml"), &edited).unwrap();
    done(dir, &join);
    assert_eq!(read(&etc, "agent.yaml"), edited);

    let (start, _) = string.rsplit_once('/').unwrap();
    let foreign = format!("{start}/{}", "0".repeat(64));
    let (_, why) = refused(dir, &["join", &foreign, "--root", "host", "--force"]);
    assert!(why.contains("of another mesh"), "{why}");
}

#[test]
fn one_string_joins_many_hosts_and_no_clone_of_them() {
    let leads = signing_leads();
    let dir = leads.dir.path();
    let words = |line: &'static str| Vec::from_iter(line.split(' '));
    let create = words("cluster join-string shops --uses 3 --ttl 30d --labels kind=shop");
    let string = join_string(&leads, &create);
    let join = |more| [vec!["join", &*string], words(more)].concat();
    let agent = |root: &str| holder(&dir.join(root).join("etc/weft/agent"));

    done(dir, &join("--root a --name shop1"));
    done(dir, &join("--root a"));
    assert_eq!(agent("a"), "weft://demo/agent/shop1");
    let (_, why) = refused(dir, &join("--root a --cluster shop2"));
    assert!(why.contains("agent/shop1 already"), "{why}");
    let (_, why) = refused(dir, &join("--root clone --name shop1"));
    assert!(why.contains("pass another with --cluster"), "{why}");
    done(dir, &join("--root clone --name shop1 --cluster shop2"));
    assert_eq!(agent("clone"), "weft://demo/agent/shop2");
    let listed = leads.command(&words("cluster join-strings")).output();
    let listed = text(&listed.unwrap().stdout);
    assert!(
        listed.contains("2/3") && listed.contains("--labels kind=shop"),
        "{listed}"
    );

    leads.succeed(&words("cluster join-string shops --revoke"));
    let (_, why) = refused(dir, &join("--root late --name shop3"));
    assert!(why.contains("was withdrawn"), "{why}");
    done(dir, &join("--root a"));

    let single = join_string(&leads, &words("cluster join-string dune"));
    let (_, why) = refused(dir, &["join", &single, "--root", "b", "--cluster", "x"]);
    assert!(why.contains("is for cluster dune"), "{why}");
}

#[test]
fn a_further_host_joins_once_and_again_after_its_revocation() {
    let leads = signing_leads();
    let (dir, etc) = (leads.dir.path(), leads.dir.path().join("host/etc/weft"));
    let _agent = agent(&leads);
    for (cluster, reason) in [
        ("dune", "no cluster dune"),
        ("edge", "listens only on loopback"),
    ] {
        eventually(|| {
            let why = text(&leads.ask(&["node", "join-string", cluster]).stderr);
            why.contains(reason).then_some(()).ok_or(why)
        });
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let invite = ["node", "join-string", "edge", "--agent", &address];
    let [first, second] = [(); 2].map(|()| join_string(&leads, &invite));
    let join = |string, root, name| {
        [
            "node", "join", string, "--root", root, "--name", name, "--label", "disk=ssd",
        ]
    };
    let (_, why) = refused(dir, &join(&first, "host", "n1"));
    assert!(why.contains("the name n1 is taken"), "{why}");
    done(dir, &join(&first, "host", "pi"));
    assert_eq!(holder(&etc.join("node")), "weft://demo/node/edge/pi");
    let worker = WorkerConfig::load(&etc.join("worker.yaml")).unwrap();
    assert_eq!(worker.local.nodes[0].labels["disk"], "ssd");
    assert!(read(&etc, "netmanager.env").contains(&format!("AGENT={address}\n")));
    let (_, why) = refused(dir, &join(&first, "other", "pi-2"));
    assert!(why.contains("node pi has used it"), "{why}");

    let certificate = || CertificateInfo::of_file(&etc.join("node/tls.crt")).unwrap();
    let before = certificate();
    done(dir, &join(&second, "host", "pi"));
    assert_eq!(certificate(), before);
    eventually(|| {
        let revoked = leads.ask(&["cert", "revoke", "weft://demo/node/edge/pi"]);
        revoked
            .status
            .success()
            .then_some(())
            .ok_or(text(&revoked.stderr))
    });
    done(dir, &join(&second, "host", "pi"));
    assert!(certificate().issued_ms > before.issued_ms);

    drop(listener);
    let (_, why) = refused(dir, &join(&second, "third", "pi-3"));
    assert!(why.contains("does not reach the cluster's agent"), "{why}");
    assert!(!dir.join("third").exists());
}
