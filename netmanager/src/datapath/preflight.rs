//! Checks the machine's prerequisites before anything is changed.
//!
//! Vendors backport eBPF to older kernels, so a version refuses none: an untested kernel is judged by a trial load.

use std::{env::consts::ARCH, fs};

use aya::programs::ProgramError;
use netmanager_api::causes::chain;
use rustix::process::{Resource, Rlimit, setrlimit};

use super::{DatapathError, object};

/// The oldest kernel that Weft is tested on (Debian 12's).
const OLDEST_TESTED: (u32, u32) = (6, 1);
/// Words of the verifier, and the feature whose absence they show.
const SYMPTOMS: [(&str, &str); 5] = [
    ("unknown#155", "bpf_redirect_peer (Linux 5.10)"),
    ("unknown#160", "bpf_ktime_get_coarse_ns (Linux 5.11)"),
    (
        "BPF_STX uses reserved fields",
        "atomic operations such as compare-and-swap (Linux 5.12)",
    ),
    (
        "tail_calls are not allowed",
        "a JIT that mixes tail calls and function calls (Linux 5.10, on arm64 6.0)",
    ),
    (
        "program is too large",
        "a verifier that prunes enough paths",
    ),
];
/// The first kernel with TCX.
const TCX_SINCE: (u32, u32) = (6, 6);
/// Capabilities by bit (`linux/capability.h`); SYS_ADMIN implies BPF and PERFMON.
const NET_ADMIN: u32 = 12;
const SYS_ADMIN: u32 = 21;
const PERFMON: u32 = 38;
const BPF: u32 = 39;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preflight {
    pub warning: Option<String>,
    pub has_tcx: bool,
}

/// Checks kernel and capabilities.
///
/// # Errors
/// Names the first thing that is missing.
pub fn preflight() -> Result<Preflight, DatapathError> {
    let read = |path: &str| {
        fs::read_to_string(path).map_err(|source| DatapathError::File {
            what: "read",
            path: path.into(),
            source,
        })
    };
    check(
        &read("/proc/sys/kernel/osrelease")?,
        &read("/proc/self/status")?,
        object::try_load,
    )
}

/// Checks kernel and capabilities, given the texts of the kernel's release and the process's status.
fn check(
    release: &str,
    status: &str,
    try_load: impl FnOnce() -> Result<(), DatapathError>,
) -> Result<Preflight, DatapathError> {
    let release = release.trim();
    let version = version(release);
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0);
    let has = |bit: u32| effective & (1 << bit) != 0;
    let missing = [
        ("CAP_NET_ADMIN", has(NET_ADMIN)),
        ("CAP_BPF", has(BPF) || has(SYS_ADMIN)),
        ("CAP_PERFMON", has(PERFMON) || has(SYS_ADMIN)),
    ]
    .into_iter()
    .find(|(_, held)| !held);
    if let Some((name, _)) = missing {
        return Err(DatapathError::Capability(name));
    }
    let is_untested = version < OLDEST_TESTED;
    if is_untested {
        // Before 5.11, maps count against this limit, which would hide the verifier's answer.
        let _ = setrlimit(
            Resource::Memlock,
            Rlimit {
                current: None,
                maximum: None,
            },
        );
        try_load().map_err(|error| DatapathError::TrialLoad {
            release: release.to_owned(),
            reason: reason(&error),
        })?;
    }
    Ok(Preflight {
        warning: is_untested.then(|| {
            format!(
                "Linux {release} loads Weft's eBPF programs, but kernels before 6.1 are untested"
            )
        }),
        has_tcx: version >= TCX_SINCE,
    })
}

/// The cause of a failed load, without the verifier's whole log.
fn reason(error: &DatapathError) -> String {
    if let DatapathError::Program { source, .. } = error
        && let ProgramError::LoadError {
            io_error,
            verifier_log,
        } = &**source
    {
        let verdict = verdict(&verifier_log.to_string()).unwrap_or_else(|| io_error.to_string());
        return match ARCH {
            "aarch64" => format!(
                "{verdict} (arm64's JIT has atomic operations since 5.18, and tail calls beside function calls since 6.0)"
            ),
            _ => verdict,
        };
    }
    chain(error)
}

fn verdict(log: &str) -> Option<String> {
    let is_statistic = |line: &str| {
        ["processed ", "verification time", "stack depth"]
            .iter()
            .any(|it| line.starts_with(it))
    };
    let last = log
        .lines()
        .rfind(|it| !it.is_empty() && !is_statistic(it))?;
    Some(
        match SYMPTOMS.iter().find(|(words, _)| last.contains(words)) {
            Some((_, feature)) => format!("it lacks {feature}"),
            None => format!("its verifier says {last:?}"),
        },
    )
}

/// Major and minor of a release such as `6.1.0-28-amd64`; (0, 0) where it is none.
fn version(release: &str) -> (u32, u32) {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor),
        _ => (0, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "Name:\tx\nCapEff:\t000001ffffffffff\n";

    #[test]
    fn an_untested_kernel_is_judged_by_a_load_and_tcx_by_version() {
        for (release, is_tested, has_tcx) in [
            ("5.14.0-503.el9.x86_64\n", false, false),
            ("nonsense", false, false),
            ("6.1.0-28-amd64\n", true, false),
            ("6.5.13", true, false),
            ("6.6.1", true, true),
            ("7.0-rc1", true, true),
        ] {
            let found = check(release, ALL, || Ok(())).unwrap();
            assert_eq!(
                (found.warning.is_none(), found.has_tcx),
                (is_tested, has_tcx),
                "{release}"
            );
            let failed = check(release, ALL, || Err(DatapathError::Missing("x")));
            assert_eq!(failed.is_ok(), is_tested, "{release}");
        }
    }

    #[test]
    fn the_verifiers_last_words_name_what_is_missing() {
        let message =
            |line| verdict(&format!("0: (bf) r6 = r1\n{line}\nprocessed 9 insns\n")).unwrap();
        assert!(message("invalid func unknown#160").contains("lacks bpf_ktime_get_coarse_ns"));
        assert!(message("R1 !read_ok").ends_with("says \"R1 !read_ok\""));
    }

    #[test]
    fn the_first_missing_capability_is_named() {
        let status = |bits: &[u32]| {
            let mask = bits.iter().fold(0u64, |mask, bit| mask | 1 << bit);
            format!("CapEff:\t{mask:016x}\n")
        };
        for (bits, want) in [
            (&[BPF, PERFMON][..], Some("CAP_NET_ADMIN")),
            (&[NET_ADMIN, PERFMON], Some("CAP_BPF")),
            (&[NET_ADMIN, BPF], Some("CAP_PERFMON")),
            (&[NET_ADMIN, BPF, PERFMON], None),
            (&[NET_ADMIN, SYS_ADMIN], None),
        ] {
            let error = check("6.6.0", &status(bits), || Ok(()))
                .err()
                .map(|error| error.to_string());
            assert_eq!(error.is_some(), want.is_some(), "{bits:?}");
            if let (Some(error), Some(want)) = (error, want) {
                assert!(error.contains(want), "{error}");
            }
        }
    }
}
