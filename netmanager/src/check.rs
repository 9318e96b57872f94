//! `weft-netmanager check`: what this machine lacks. Vendors build their kernels with fewer options than distributions do.

use std::{
    env,
    fs::{self, File},
    io,
    path::PathBuf,
};

use anyhow::{Result, ensure};
use flate2::read::GzDecoder;

use crate::datapath::check_machine;

// Kernel options are listed without `CONFIG_`. One of those that `|` joins is enough.
const NODE: &str = "NET_NS VETH IP_MULTIPLE_TABLES WIREGUARD|TUN";
/// Classic tc, which attaches the programs on kernels without TCX.
const TC: &str = "NET_CLS_ACT NET_CLS_BPF NET_SCH_INGRESS";
/// Features that a node can do without: their name, kernel options and programs.
const FEATURES: [(&str, &[&str], &str); 5] = [
    ("fast eBPF programs", &["BPF_JIT"], ""),
    ("IPv6 addresses", &["IPV6 IPV6_MULTIPLE_TABLES"], ""),
    (
        "a host's egress and published ports",
        &[
            TC,
            "NF_CONNTRACK NF_NAT NF_TABLES NF_TABLES_INET NFT_CT NFT_FIB_INET NFT_HASH NFT_MASQ NFT_NAT NFT_REJECT_INET",
        ],
        "nft",
    ),
    (
        "a host's containers",
        &["OVERLAY_FS IPC_NS PID_NS UTS_NS SECCOMP_FILTER CGROUP_BPF"],
        "runc|crun",
    ),
    ("a host's limits", &["MEMCG CFS_BANDWIDTH CGROUP_PIDS"], ""),
];

/// Prints a warning for each feature that cannot work here.
///
/// # Errors
/// When no NetManager can run here.
pub(crate) fn run() -> Result<()> {
    let found = check_machine()?;
    let config = kernel_config(&found.release).inspect_err(|paths| {
        println!("warning: the kernel's options were not checked: cannot read {paths}");
    });
    let (required, warnings) = judge(config.ok().as_deref(), found.has_tcx, is_installed);
    for warning in found.warnings.iter().chain(&warnings) {
        println!("warning: {warning}");
    }
    ensure!(
        required.is_empty(),
        "Linux {} lacks {}: install or build a kernel that has it all; see platforms.md",
        found.release,
        required.join(", ")
    );
    println!("Linux {} can run a NetManager", found.release);
    Ok(())
}

/// The missing options that every node needs, and a warning for each feature that lacks something.
fn judge(
    config: Option<&str>,
    has_tcx: bool,
    is_installed: impl Fn(&str) -> bool,
) -> (Vec<String>, Vec<String>) {
    let is_set = |option: &str| {
        let is_on = |line: &str| matches!(line.strip_prefix(option), Some("=y" | "=m"));
        config.is_none_or(|it| it.lines().any(is_on))
    };
    let options = |lists: &[&str]| missing(&lists.join(" "), "CONFIG_", is_set);
    let warnings = FEATURES.iter().filter_map(|(name, lists, programs)| {
        let mut lacking = options(lists);
        let programs = missing(programs, "", &is_installed).into_iter();
        lacking.extend(programs.map(|it| format!("the program {it}")));
        (!lacking.is_empty()).then(|| format!("{name} need {}", lacking.join(", ")))
    });
    let required = options(if has_tcx { &[NODE] } else { &[NODE, TC] });
    (required, warnings.collect())
}

/// The entries of `list` of which no alternative is there, each name with `prefix`.
fn missing(list: &str, prefix: &str, is_there: impl Fn(&str) -> bool) -> Vec<String> {
    list.split_whitespace()
        .map(|entry| Vec::from_iter(entry.split('|').map(|it| format!("{prefix}{it}"))))
        .filter(|names| !names.iter().any(|it| is_there(it)))
        .map(|names| names.join(" or "))
        .collect()
}

/// The text of the kernel's configuration, or else the places where it is not.
fn kernel_config(release: &str) -> Result<String, String> {
    let (built_in, installed) = ("/proc/config.gz", format!("/boot/config-{release}"));
    File::open(built_in)
        .and_then(|it| io::read_to_string(GzDecoder::new(it)))
        .or_else(|_| fs::read_to_string(&installed))
        .map_err(|_| format!("{built_in} or {installed}"))
}

fn is_installed(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut folders = env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    folders.any(|it| it.join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A kernel that has all but these options.
    fn config(unset: &[&str]) -> String {
        let lists = FEATURES.iter().flat_map(|it| it.1).chain([&NODE]);
        let line = |option| match unset.contains(&option) {
            true => format!("# CONFIG_{option} is not set\nCONFIG_{option}_MORE=y\n"),
            false => format!("CONFIG_{option}=m\n"),
        };
        lists
            .flat_map(|it| it.split([' ', '|']))
            .map(line)
            .collect()
    }

    #[test]
    fn a_node_needs_one_tunnel_and_classic_tc_only_without_tcx() {
        for (unset, has_tcx, expected) in [
            (&["WIREGUARD"][..], false, ""),
            (
                &["WIREGUARD", "TUN"],
                true,
                "CONFIG_WIREGUARD or CONFIG_TUN",
            ),
            (&["NET_CLS_BPF"], true, ""),
            (&["NET_CLS_BPF"], false, "CONFIG_NET_CLS_BPF"),
        ] {
            let (required, _) = judge(Some(&config(unset)), has_tcx, |_| true);
            assert_eq!(required.concat(), expected, "{unset:?}");
        }
    }

    #[test]
    fn a_feature_names_the_options_and_programs_that_it_lacks() {
        let (required, warnings) = judge(Some(&config(&["NFT_HASH"])), true, |it| it == "crun");
        assert!(required.is_empty());
        assert_eq!(
            warnings,
            ["a host's egress and published ports need CONFIG_NFT_HASH, the program nft"]
        );
    }

    #[test]
    fn without_a_configuration_only_programs_are_missed() {
        let (required, warnings) = judge(None, false, |it| it == "nft");
        assert!(required.is_empty());
        assert_eq!(
            warnings,
            ["a host's containers need the program runc or crun"]
        );
    }
}
