//! The processor architectures that Weft is packaged for.

use std::fmt;

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    pub(crate) const HOST: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// As printed by `uname -m`.
    pub(crate) const fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(crate) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.machine())
    }

    /// The prefix of cross tools, and the name of library folders.
    pub(crate) fn gnu_triplet(self) -> String {
        format!("{}-linux-gnu", self.machine())
    }

    /// The name of `gcc` or of one of binutils for this architecture.
    pub(crate) fn tool(self, name: &str) -> String {
        if self == Self::HOST {
            return name.to_owned();
        }
        format!("{}-{name}", self.gnu_triplet())
    }
}

/// The name in Debian and in OCI images.
impl fmt::Display for Arch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}
