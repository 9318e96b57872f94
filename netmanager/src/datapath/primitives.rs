//! Chooses between the two builds of the eBPF programs, and changes the words that user space shares with them.

use std::{
    env::{self, consts::ARCH},
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
};

use aya::{Ebpf, TestRun, TestRunOptions, programs::SchedClassifier};
use ebpf_common::layout::Exchange;
use netmanager_api::causes::chain;

use super::{
    DatapathError, bpffs,
    kernel::{self, Version},
    object::{load_program, program_error},
    raw::bytes_of,
};

/// The portable object's program for [`Exchanger`], and its pin beside the maps.
const PROGRAM: &str = "weft_exchange";

/// A build of the programs. Both come from one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Primitives {
    /// Atomic instructions, the coarse clock and a tail call.
    Native,
    /// Spin locks, the exact clock and a requeue.
    Portable,
}

impl Primitives {
    /// The build for this machine. Tests name one in `WEFT_TEST_PRIMITIVES`.
    #[must_use]
    pub fn chosen() -> Self {
        static CHOSEN: LazyLock<Primitives> =
            LazyLock::new(|| match env::var("WEFT_TEST_PRIMITIVES").as_deref() {
                Ok("native") => Primitives::Native,
                Ok("portable") => Primitives::Portable,
                _ => Primitives::of(ARCH, kernel::version(&kernel::release())),
            });
        *CHOSEN
    }

    /// A trial load would not tell: a program that the JIT refuses may load for the interpreter. The portable build also
    /// runs where a vendor has backported the rest.
    fn of(arch: &str, version: Version) -> Self {
        let since = if arch == "aarch64" { (6, 0) } else { (5, 12) };
        if version >= since {
            Self::Native
        } else {
            Self::Portable
        }
    }

    /// The object that `cargo xtask ebpf` has built.
    #[must_use]
    pub fn object(self) -> &'static [u8] {
        macro_rules! prebuilt {
            ($file:literal) => {
                aya::include_bytes_aligned!(concat!(
                    env!("CARGO_MANIFEST_DIR"),
                    "/../ebpf/prebuilt/",
                    $file
                ))
            };
        }
        match self {
            Self::Native => prebuilt!("weft.bpf.o"),
            Self::Portable => prebuilt!("weft-portable.bpf.o"),
        }
    }
}

/// Compare-and-swap on a cell's state word, atomic towards the programs. The portable ones hold a spin lock, which only a
/// program can take.
#[derive(Debug, Default)]
pub(super) struct Exchanger(Option<SchedClassifier>);

impl Exchanger {
    /// Pins the program beside the `maps` that `object` uses, if it has one.
    pub(super) fn provide(object: &mut Ebpf, maps: &Path) -> Result<(), DatapathError> {
        let path = maps.join(PROGRAM);
        bpffs::unpin(&path)?;
        if object.program(PROGRAM).is_none() {
            return Ok(());
        }
        let pinned = load_program(object, PROGRAM)?.pin(&path);
        pinned.map_err(|source| DatapathError::Pin { path, source })
    }

    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        let path = maps.join(PROGRAM);
        let program = path.exists().then(|| SchedClassifier::from_pin(path));
        let program = program.transpose();
        Ok(Self(program.map_err(|source| {
            program_error("open", PROGRAM, source)
        })?))
    }

    /// True on success. `word` is the state word of the cell that `request` names.
    pub(super) fn exchange(&self, word: &AtomicU64, request: &Exchange) -> bool {
        let Some(program) = &self.0 else {
            let (old, new) = (request.old, request.new);
            return (word.compare_exchange(old, new, Ordering::AcqRel, Ordering::Relaxed)).is_ok();
        };
        let result = program.test_run(TestRunOptions {
            data_in: Some(&bytes_of::<_, { size_of::<Exchange>() }>(request)),
            ..TestRunOptions::default()
        });
        match result {
            Ok(result) => result.return_value == 1,
            // Linux 5.10 reports a pending signal after the program has run.
            Err(error) => {
                tracing::debug!(error = chain(&error), "failed to run {PROGRAM}");
                word.load(Ordering::Acquire) == request.new
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arm64_needs_the_portable_build_for_longer() {
        use Primitives::{Native, Portable};
        for (release, amd64, arm64) in [
            ("5.10.0-36-amd64", Portable, Portable),
            ("5.14.0-503.el9", Native, Portable),
            ("5.15.148-tegra", Native, Portable),
            ("6.0.0", Native, Native),
            ("nonsense", Portable, Portable),
        ] {
            let of = |arch| Primitives::of(arch, kernel::version(release));
            assert_eq!((of("x86_64"), of("aarch64")), (amd64, arm64), "{release}");
        }
    }
}
