//! Checks the host's prerequisites, installs those that a package manager can, and names the rest.

mod privileges;
mod services;

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use weft_rig::command::run;

pub(crate) use self::privileges::{add_sbin_to_path, check as check_privileges, is_root, sudo};

/// A command's prerequisites besides a C compiler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs {
    /// Programs, each with the Debian and Ubuntu package that holds it.
    programs: &'static [(&'static str, &'static str)],
}

impl Needs {
    /// Making network namespaces and links.
    pub(crate) const NETWORK: Self = Self {
        programs: &[("ip", "iproute2")],
    };
    /// A lab whose sites can be cut off.
    pub(crate) const LAB: Self = Self {
        programs: &[("ip", "iproute2"), ("nft", "nftables")],
    };
    /// Adds netfilter, for partitions, packet counters and baselines.
    pub(crate) const NETFILTER: Self = Self {
        programs: &[
            ("ip", "iproute2"),
            ("iptables", "iptables"),
            ("nft", "nftables"),
            ("conntrack", "conntrack"),
        ],
    };
    /// A wrong clock for one process.
    pub(crate) const CLOCKS: Self = Self {
        programs: &[("faketime", "faketime")],
    };
    /// The servers and clients of `cargo xtask software`.
    pub(crate) const SOFTWARE: Self = Self {
        programs: &[
            ("ip", "iproute2"),
            ("nginx", "nginx"),
            ("etcd", "etcd-server"),
            ("etcdctl", "etcd-client"),
            ("redis-server", "redis-server"),
            ("psql", "postgresql"),
        ],
    };
    /// A server and a client of TLS, and backups.
    pub(crate) const SHOPS: Self = Self {
        programs: &[
            ("nginx", "nginx"),
            ("openssl", "openssl"),
            ("curl", "curl"),
            ("restic", "restic"),
        ],
    };
    pub(crate) const ETCD: Self = Self {
        programs: &[("etcd", "etcd-server")],
    };
    pub(crate) const HAPROXY: Self = Self {
        programs: &[("haproxy", "haproxy")],
    };
    /// The servers and clients around a backend outside the mesh.
    pub(crate) const EXTERNAL: Self = Self {
        programs: &[
            ("dnsmasq", "dnsmasq-base"),
            ("dig", "bind9-dnsutils"),
            (
                "/usr/lib/python3/dist-packages/grpc/__init__.py",
                "python3-grpcio",
            ),
        ],
    };
    pub(crate) const FORWARDERS: Self = Self {
        programs: &[
            ("dnsmasq", "dnsmasq-base"),
            ("mariadb", "mariadb-client-core"),
            ("mariadbd", "mariadb-server-core"),
            ("/usr/bin/python3", "python3"),
        ],
    };
    pub(crate) const LOADS: Self = Self {
        programs: &[("iperf3", "iperf3"), ("wrk", "wrk"), ("nginx", "nginx")],
    };
    pub(crate) const VOLUMES: Self = Self {
        programs: &[
            ("restic", "restic"),
            ("rsync", "rsync"),
            ("/usr/bin/python3", "python3"),
        ],
    };
    pub(crate) const ZSTD: Self = Self {
        programs: &[("zstd", "zstd")],
    };
    pub(crate) const SCRIPTS: Self = Self {
        programs: &[("/usr/bin/python3", "python3"), ("openssl", "openssl")],
    };
    pub(crate) const MQTT: Self = Self {
        programs: &[
            ("mosquitto", "mosquitto"),
            ("mosquitto_sub", "mosquitto-clients"),
        ],
    };
    pub(crate) const TOMCAT: Self = Self {
        programs: &[("/usr/share/tomcat10/bin/catalina.sh", "tomcat10")],
    };
    /// The local driver's containers and pulls, and the programs that its tests use.
    pub(crate) const RUNTIME: Self = Self {
        programs: &[
            ("runc", "runc"),
            ("busybox", "busybox-static"),
            ("kill", "procps"),
            ("update-ca-certificates", "ca-certificates"),
        ],
    };
    /// Serving images and running them.
    pub(crate) const REGISTRY: Self = Self {
        programs: &[
            ("docker-registry", "docker-registry"),
            ("nft", "nftables"),
            ("nginx", "nginx"),
            ("openssl", "openssl"),
            ("runc", "runc"),
            ("zstd", "zstd"),
            ("curl", "curl"),
        ],
    };
    /// The Python service of the imported applications, and the reference for Compose files.
    pub(crate) const IMPORTS: Self = Self {
        programs: &[
            ("docker-compose", "docker-compose"),
            // Ubuntu 24.04's docker-compose imports distutils, which only this package still has.
            (
                "/usr/lib/python3/dist-packages/setuptools/__init__.py",
                "python3-setuptools",
            ),
            (
                "/usr/lib/python3/dist-packages/psycopg2/__init__.py",
                "python3-psycopg2",
            ),
            (
                "/usr/lib/python3/dist-packages/yaml/__init__.py",
                "python3-yaml",
            ),
        ],
    };
    /// The programs of `tests/projects/`, and of the example with Caddy.
    pub(crate) const PROJECTS: Self = Self {
        programs: &[
            ("buildah", "buildah"),
            ("busybox", "busybox-static"),
            ("caddy", "caddy"),
            ("mariadb", "mariadb-client-core"),
            ("mariadbd", "mariadb-server-core"),
            ("pebble", "pebble"),
            ("/var/lib/dpkg/info/php-fpm.list", "php-fpm"),
            ("/var/lib/dpkg/info/php-mysql.list", "php-mysql"),
        ],
    };
    /// Building the console.
    pub(crate) const NODE: Self = Self {
        programs: &[("node", "nodejs"), ("npm", "npm")],
    };
    /// Testing it.
    pub(crate) const BROWSER: Self = Self {
        programs: &[("/usr/bin/chromium", "chromium")],
    };
    /// Cilium compiles its programs on each node.
    pub(crate) const CILIUM: Self = Self {
        programs: &[
            ("clang-19", "clang-19"),
            ("bpftool", "bpftool"),
            ("ipset", "ipset"),
        ],
    };
    pub(crate) const KEYCLOAK: Self = Self {
        programs: &[
            ("curl", "curl"),
            ("ip", "iproute2"),
            ("java", "default-jre-headless"),
            ("openssl", "openssl"),
        ],
    };
    /// Running a Kubernetes cluster.
    pub(crate) const KUBERNETES: Self = Self {
        programs: &[
            ("ip", "iproute2"),
            ("iptables", "iptables"),
            ("conntrack", "conntrack"),
            ("openssl", "openssl"),
            ("bc", "bc"),
            ("strip", "binutils"),
            ("ps", "procps"),
            ("nginx", "nginx"),
        ],
    };
    /// The programs in the pods of the Multi-Cluster Services suite.
    pub(crate) const CONFORMANCE: Self = Self {
        programs: &[
            ("dash", "dash"),
            ("nc.openbsd", "netcat-openbsd"),
            ("nslookup", "bind9-dnsutils"),
            ("socat", "socat"),
        ],
    };
    /// Building packages and images.
    pub(crate) const PACKAGING: Self = Self {
        programs: &[("readelf", "binutils")],
    };
    pub(crate) const IMAGE: Self = Self {
        programs: &[
            ("strip", "binutils"),
            ("update-ca-certificates", "ca-certificates"),
        ],
    };
    pub(crate) const PUSH: Self = Self {
        programs: &[("skopeo", "skopeo")],
    };
    /// The commands of docs/api.md, and a generated client.
    pub(crate) const API_CLIENT: Self = Self {
        programs: &[
            ("jq", "jq"),
            ("/var/lib/dpkg/info/python3-venv.list", "python3-venv"),
        ],
    };
    /// Building and running programs for arm64 on another architecture.
    pub(crate) const CROSS_ARM64: Self = Self {
        programs: &[
            ("aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu"),
            ("/usr/aarch64-linux-gnu/lib/libc.a", "libc6-dev-arm64-cross"),
            ("qemu-aarch64", "qemu-user"),
        ],
    };
    /// Building and running programs for amd64 on another architecture.
    pub(crate) const CROSS_AMD64: Self = Self {
        programs: &[
            ("x86_64-linux-gnu-gcc", "gcc-x86-64-linux-gnu"),
            ("/usr/x86_64-linux-gnu/lib/libc.a", "libc6-dev-amd64-cross"),
            ("qemu-x86_64", "qemu-user"),
        ],
    };
    pub(crate) const QEMU_AMD64: Self = Self {
        programs: &[("qemu-system-x86_64", "qemu-system-x86")],
    };
    pub(crate) const QEMU_ARM64: Self = Self {
        programs: &[("qemu-system-aarch64", "qemu-system-arm")],
    };
    /// Booting fresh hosts with `tests/hosts.sh`.
    pub(crate) const CONTAINERS: Self = Self {
        programs: &[
            ("ip", "iproute2"),
            ("mmdebstrap", "mmdebstrap"),
            ("pgrep", "procps"),
            ("systemd-nspawn", "systemd-container"),
        ],
    };
    /// Downloading from Debian's archive on another distribution.
    pub(crate) const DEBIAN_ARCHIVE: Self = Self {
        programs: &[(crate::debian::KEYRING, "debian-archive-keyring")],
    };
    /// Installing the stock guest, and making the README's images.
    pub(crate) const STOCK: Self = Self {
        programs: &[
            ("mmdebstrap", "mmdebstrap"),
            ("dpkg-scanpackages", "dpkg-dev"),
            ("redis-server", "redis-server"),
        ],
    };
    /// Building libFuzzer.
    pub(crate) const ENGINE: Self = Self {
        programs: &[("g++", "g++")],
    };
    /// Booting other kernels.
    pub(crate) const GUESTS: Self = Self {
        programs: &[
            ("ip", "iproute2"),
            ("nft", "nftables"),
            ("conntrack", "conntrack"),
            ("iptables", "iptables"),
            ("mkfs.ext4", "e2fsprogs"),
            ("depmod", "kmod"),
            ("faketime", "faketime"),
            ("xz", "xz-utils"),
        ],
    };
}

/// Checks the privileges, and installs the programs that are missing.
pub(crate) fn check(needs: Needs) -> Result<()> {
    check_privileges()?;
    provide(needs)
}

/// Like [`check`], but installs nothing.
pub(crate) fn has(needs: Needs) -> Result<()> {
    check_privileges()?;
    let packages = missing(needs).join(" ");
    ensure!(
        packages.is_empty(),
        "tools are missing: apt install {packages}"
    );
    Ok(())
}

fn missing(needs: Needs) -> Vec<&'static str> {
    let absent = needs.programs.iter().filter(|(program, _)| !runs(program));
    absent.map(|(_, package)| *package).collect()
}

/// Installs the programs that are missing; needs root only then.
pub(crate) fn provide(needs: Needs) -> Result<()> {
    // Suites run side by side, and apt refuses a second caller.
    let _lock = crate::debian::lock(crate::build::root())?;
    let packages = missing(needs);
    if packages.is_empty() {
        return Ok(());
    }
    let line = format!(
        "apt-get update && apt-get install -y --no-install-recommends {}",
        packages.join(" ")
    );
    ensure!(is_root(), "packages are missing: sudo sh -c '{line}'");
    eprintln!("installing: {line}");
    let quiet =
        services::ServiceStartBlocker::hold().context("failed to keep services from starting")?;
    let mut shell = Command::new("sh");
    shell.env("DEBIAN_FRONTEND", "noninteractive");
    run(shell.args(["-c", &line]).stdout(Stdio::null()))
        .with_context(|| format!("packages are missing and could not be installed: {line}"))?;
    quiet.disable(&packages);
    Ok(())
}

/// Markers of a kernel fault in its log.
const ALARMS: [&str; 5] = [
    "WARNING: ",
    "BUG: ",
    "Oops",
    "general protection fault",
    "Kernel panic",
];

/// Whether a line of the kernel's log says that something is wrong with it.
pub(crate) fn is_alarm(line: &str) -> bool {
    ALARMS.iter().any(|alarm| line.contains(alarm))
}

/// Counts such lines in this machine's kernel log.
pub(crate) fn kernel_alarms() -> usize {
    let log = Command::new("dmesg").stderr(Stdio::null()).output();
    let stdout = log.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&stdout)
        .lines()
        .filter(|line| is_alarm(line))
        .count()
}

/// Whether a program of this name is in the `PATH`.
fn runs(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(|dir| Path::new(dir).to_owned()))
        .any(|dir| dir.join(program).is_file())
}

/// Processor, kernel and number of CPUs, for people who compare figures.
pub(crate) fn machine() -> String {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .map_or("unknown processor", |rest| {
            rest.trim_start_matches([' ', '\t', ':'])
        });
    let cpus = cpu
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("{model}, {cpus} CPUs, Linux {}", release.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_of_the_kernel_is_an_alarm_and_other_words_are_not() {
        assert!(is_alarm(
            "[   12.1] WARNING: CPU: 0 PID: 9 at net/core/skbuff.c:100 skb_x+0x1/0x2"
        ));
        assert!(!is_alarm("[    6.1] 9pnet: Installing 9P2000 support"));
    }
}
