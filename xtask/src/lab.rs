//! `cargo xtask lab`: a user with sudo works with a lab from its host.
//!
//! The host is a new network namespace without a link to this machine. It holds the registry, a name server and a server
//! that stands for the internet.

use std::{
    env,
    fs::{self, File},
    net::{TcpListener, UdpSocket},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{self, Command},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use nix::sched::{CloneFlags, unshare};
use weft_rig::{
    command::{Process, output},
    outcome::Outcome,
    wait::wait,
};

use crate::{
    demo::{
        mesh::{Mesh, at_home},
        report::Report,
    },
    host,
    registry::{Access, Registry, images},
    stories::Binaries,
};

const USER: u32 = 61_000;
const OUTSIDE: &str = "192.0.2.1";
const DEADLINE: Duration = Duration::from_secs(120);
/// Makes the host, with a resolver on its loopback as under systemd-resolved. The user may be unable to enter the
/// folder of the binaries.
const SETUP: &str = r#"
mount --make-rslave /
ip link set lo up
ip address add "$2" dev lo
echo nameserver 127.0.0.53 >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
ln "$1/weft" weft 2>/dev/null || cp "$1/weft" weft
echo outside >index.html
echo 'clusters: [{ name: cloud }, { name: edge, network: nat }]' >two.yaml
echo 'clusters: [{ name: alone }]' >one.yaml
"#;
const GOAL: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - name: web
      image: 192.0.2.1:5000/web:1
      ports: [{ name: http, port: 80, publish: 8080 }]
      constraints: { tier: [edge] }
      minReadySeconds: 0
    - name: twin
      image: 192.0.2.1:5000/web:1
      constraints: { tier: [cloud] }
      minReadySeconds: 0
    - name: own
      image: weft.invalid/own:1
      ports: [{ name: http, port: 80, publish: 8081 }]
      minReadySeconds: 0
";

/// Removes its servers and folder when it is dropped.
struct Host {
    dir: PathBuf,
    binaries: PathBuf,
    servers: Vec<Process>,
}

pub(crate) fn run(args: &Binaries) -> Result<()> {
    host::check(host::Needs::RUNTIME)?;
    host::check(host::Needs::REGISTRY)?;
    let binaries = args.folder()?.canonicalize()?;
    // The suites that follow must stay in the machine's namespaces.
    thread::spawn(|| on_own_host(binaries))
        .join()
        .expect("the thread returns its errors")
}

fn on_own_host(binaries: PathBuf) -> Result<()> {
    let mut host = Host {
        dir: env::temp_dir().join(format!("weft-lab-host-{}", process::id())),
        binaries,
        servers: Vec::new(),
    };
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    let report = Report::new(false);
    host.prepare()?;
    steps(&host, &report)?;
    report.print();
    let failed = report.failed();
    ensure!(failed.is_empty(), "failed: {}", failed.join("; "));
    Ok(())
}

fn steps(host: &Host, report: &Report) -> Result<()> {
    host.weft(USER, "get nodes")?.exited(2)?;
    let first = host.up(&["-f", "two.yaml", "--internet"])?;
    let id = first.id().to_owned();
    report.check("the user's commands use the only lab, and say so", || {
        let nodes = host.weft(USER, "get nodes")?.succeeded()?.says("edge-1")?;
        ensure!(nodes.stderr.contains(&id), "{nodes}");
        host.weft(USER + 1, "get nodes")?.exited(2).map(|_| "")
    });

    let _taken = TcpListener::bind("127.0.0.1:8081")?;
    host.weft(0, "image load own.tar")?.succeeded()?;
    let applied = host.weft(USER, "apply -f shop.yaml --wait")?.succeeded()?;
    let words = applied.stdout.split_whitespace();
    let urls: Vec<_> = words.filter(|it| it.starts_with("http://")).collect();
    ensure!(
        matches!(urls[..], [_, "http://127.0.0.1:8080"]),
        "{applied}"
    );
    report.check(
        "a pulled image answers at its URL, from behind a NAT",
        || host.serves(urls[1], "pulled"),
    );
    report.check("a loaded one too, although its port is taken", || {
        host.serves(urls[0], "loaded")
    });
    report.check("two clusters have fetched the layer once", || {
        let log = fs::read_to_string(host.dir.join("docker-registry.log"))?;
        // The size follows the status. Only the layer is large.
        let size = |line: &str| {
            line.split_once("\" 200 ")?
                .1
                .split(' ')
                .next()?
                .parse()
                .ok()
        };
        let fetches = log.lines().filter(|it| size(it) > Some(100_000)).count();
        ensure!(fetches == 1, "{fetches} times");
        Ok("")
    });
    report.check(
        "--internet carries an instance's TCP, UDP and names",
        || {
            let exec =
                |line: &str| host.weft(USER, &format!("exec default/shop/web -- busybox {line}"));
            exec("wget -qO- http://outside.test/")?
                .succeeded()?
                .says("outside")?;
            exec(&format!("nslookup -type=a outside.test {OUTSIDE}"))?
                .succeeded()
                .map(|_| "")
        },
    );
    host.weft(USER, "delete default/shop")?.succeeded()?;
    report.check("a deleted service frees the host's port", || {
        let is_free = || Ok(TcpListener::bind("127.0.0.1:8080").map(drop)?);
        wait("the port is free", DEADLINE, is_free).map(|_| "")
    });

    let data = Path::new("/var/lib/weft-lab");
    let orphan = data.join("z9z9");
    fs::create_dir_all(&orphan)?;
    let other = host.up(&["-f", "one.yaml"])?;
    let second = other.id();
    report.check("of two labs, commands need one's name", || {
        host.weft(USER, "get nodes")?.exited(2)?.says(second)?;
        let named = host.weft(USER, &format!("get nodes --context lab-{second}"))?;
        named.succeeded()?.says("alone-1").map(|_| "")
    });
    report.check("without --internet no connection leaves", || {
        let line = format!("lab exec --lab {second} alone-1 -- curl -m 1 http://{OUTSIDE}/");
        host.weft(0, &line)?.exited(28).map(|_| "")
    });
    report.check(
        "data is on the disk, and goes with its lab or after a reboot",
        || {
            ensure!(data.join(&id).join("images").exists() && !orphan.exists());
            first.down()?;
            ensure!(!data.join(&id).exists());
            Ok("")
        },
    );
    Ok(())
}

impl Host {
    fn prepare(&mut self) -> Result<()> {
        let registry = Registry::create(&self.dir, &[OUTSIDE])?;
        registry.add("web", "1", &images::busybox("pulled")?)?;
        let archive = images::busybox("loaded")?.archive("weft.invalid/own:1")?;
        fs::write(self.dir.join("own.tar"), archive)?;
        fs::write(self.dir.join("shop.yaml"), GOAL)?;
        output(
            self.command("sh")
                .args(["-ec", SETUP, "sh"])
                .arg(&self.binaries)
                .arg(OUTSIDE),
        )?;
        let web = ["busybox", "httpd", "-f"].map(str::to_owned).into();
        for words in [
            registry.command(&format!("{OUTSIDE}:5000"), Access::Open)?,
            web,
        ] {
            let log = File::create(self.dir.join(format!("{}.log", words[0])))?;
            let mut server = self.command(&words[0]);
            server
                .args(&words[1..])
                .stdout(log.try_clone()?)
                .stderr(log);
            self.servers.push(Process::spawn(&mut server)?);
        }
        for address in ["127.0.0.53", OUTSIDE] {
            let socket = UdpSocket::bind((address, 53))?;
            thread::spawn(move || serve_names(&socket));
        }
        Ok(())
    }

    fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = at_home(program.as_ref(), &self.dir);
        command.env("SSL_CERT_FILE", self.dir.join("ca.crt"));
        command
    }

    fn weft(&self, user: u32, line: &str) -> Result<Outcome> {
        let words: Vec<_> = line.split(' ').collect();
        let mut command =
            self.command(if user == 0 { &self.binaries } else { &self.dir }.join("weft"));
        command.args(&words).uid(user).gid(user);
        command.envs((user == 0).then(|| ("SUDO_UID", USER.to_string())));
        Outcome::of(&words, &mut command)
    }

    fn up(&self, options: &[&str]) -> Result<Mesh> {
        let mut weft = self.command(self.binaries.join("weft"));
        weft.env("SUDO_UID", USER.to_string());
        Mesh::up_by(weft, &[&["--lease", "1m"], options].concat(), false)
    }

    fn serves(&self, url: &str, page: &str) -> Result<String> {
        let found = output(self.command("curl").args(["-fsS", "-m", "60", url]))?;
        ensure!(found == page, "{found}");
        Ok(url.to_owned())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.servers.clear();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Answers each question for an IPv4 address with [`OUTSIDE`] (RFC 1035, section 4.1).
fn serve_names(socket: &UdpSocket) {
    let mut buffer = [0; 512];
    while let Ok((length @ 12.., client)) = socket.recv_from(&mut buffer) {
        let mut reply = buffer[..length].to_vec();
        reply[2..4].copy_from_slice(&[0x81, 0x80]);
        if reply.ends_with(&[0, 1, 0, 1]) {
            reply[7] = 1;
            reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, 1]);
        }
        let _ = socket.send_to(&reply, client);
    }
}
