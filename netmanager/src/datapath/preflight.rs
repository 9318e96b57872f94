//! Checks the machine's prerequisites before anything is changed.
//!
//! Vendors backport eBPF to older kernels, so a version refuses none: an untested kernel is judged by a trial load.

use std::fs;

use aya::programs::ProgramError;
use netmanager_api::causes::chain;

use super::{
    DatapathError,
    kernel::{self, Version, version},
    object,
};

/// The oldest kernel that Weft is tested on (Debian 11's).
const OLDEST_TESTED: Version = (5, 10);
/// Words of the verifier, and the feature whose absence they show.
const SYMPTOMS: [(&str, &str); 2] = [
    ("unknown#155", "bpf_redirect_peer (Linux 5.10)"),
    (
        "program is too large",
        "a verifier that prunes enough paths",
    ),
];
/// The first kernel with mount_setattr(2).
const MOUNT_SETATTR_SINCE: Version = (5, 12);
/// The first kernel with TCX.
const TCX_SINCE: Version = (6, 6);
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
    let path = "/proc/self/status";
    let status = fs::read_to_string(path).map_err(|source| DatapathError::File {
        what: "read",
        path: path.into(),
        source,
    })?;
    check(&kernel::release(), &status, object::try_load)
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
        try_load().map_err(|it| refusal(release, &it))?;
    }
    Ok(Preflight {
        warning: is_untested.then(|| {
            format!(
                "Linux {release} loads Weft's eBPF programs, but kernels before 5.10 are untested"
            )
        }),
        has_tcx: version >= TCX_SINCE,
    })
}

/// What [`check_machine`] found.
#[derive(Debug)]
pub(crate) struct CheckedKernel {
    pub(crate) release: String,
    pub(crate) has_tcx: bool,
    /// Also those that concern only instances.
    pub(crate) warnings: Vec<String>,
}

/// [`preflight`] with a trial load on every kernel.
///
/// # Errors
/// As [`preflight`].
pub(crate) fn check_machine() -> Result<CheckedKernel, DatapathError> {
    let (found, release) = (preflight()?, kernel::release());
    object::try_load().map_err(|it| refusal(&release, &it))?;
    let mounts = (version(&release) < MOUNT_SETATTR_SINCE).then(|| {
        format!("Linux {release} refuses a readOnly hostPath that has writable mounts inside it; 5.12 protects those")
    });
    Ok(CheckedKernel {
        release,
        has_tcx: found.has_tcx,
        warnings: found.warning.into_iter().chain(mounts).collect(),
    })
}

fn refusal(release: &str, error: &DatapathError) -> DatapathError {
    DatapathError::TrialLoad {
        release: release.to_owned(),
        reason: reason(error),
    }
}

/// The cause of a failed load, without the verifier's whole log.
fn reason(error: &DatapathError) -> String {
    if let DatapathError::Program { source, .. } = error
        && let ProgramError::LoadError {
            io_error,
            verifier_log,
        } = &**source
    {
        return verdict(&verifier_log.to_string()).unwrap_or_else(|| io_error.to_string());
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

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "Name:\tx\nCapEff:\t000001ffffffffff\n";

    #[test]
    fn an_untested_kernel_is_judged_by_a_load_and_tcx_by_version() {
        for (release, is_tested, has_tcx) in [
            ("4.18.0-553.el8.x86_64\n", false, false),
            ("5.10.0-36-arm64", true, false),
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
        assert!(message("invalid func unknown#155").contains("lacks bpf_redirect_peer"));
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
