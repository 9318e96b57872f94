//! The programs and images that generated users deploy. The tag of an image names its behaviour.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use control_model::{assignment::Run, image::ResolvedImage};

use crate::{restic::Repositories, trace::Trace};

/// The times from the stop signal to the exit, milliseconds. A server takes connections until then.
pub(super) const STOP_TIMES: [u64; 3] = [600, 1_000, 3_000];

/// The services outside the mesh, as one host reaches them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Site {
    pub(crate) restic: Arc<Repositories>,
    /// The number of pushes to the tag `latest`.
    pub(crate) pushes: Arc<AtomicU64>,
    /// False if it cannot pull the tag `private`.
    pub(crate) has_login: bool,
}

/// The behaviour of a process, in milliseconds from its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Program {
    pub(crate) listens: Option<u64>,
    /// With the exit code.
    pub(crate) exits: Option<(u64, i32)>,
}

fn tag(run: &Run) -> &str {
    let image = run.image.as_deref().unwrap_or_default();
    image.split_once(':').unwrap_or_default().1
}

impl Program {
    pub(super) fn of(run: &Run) -> Self {
        let (listens, exits) = match tag(run) {
            _ if run.mover.is_some() => (Some(0), None),
            "slow" => (Some(8_000), None),
            "hang" => (None, None),
            "crash" => (None, Some((1_000, 1))),
            "crash-later" => (Some(200), Some((4_000, 1))),
            "done" => (None, Some((3_000, 0))),
            _ => (Some(200), None),
        };
        Self { listens, exits }
    }

    pub(crate) fn is_good_server(self) -> bool {
        self.listens.is_some() && self.exits.is_none()
    }
}

impl Site {
    /// The digest behind a tag.
    pub(crate) fn digest(&self, tag: &str) -> String {
        let pushes = if tag == "latest" {
            self.pushes.load(Ordering::Relaxed)
        } else {
            0
        };
        format!("sha256:{pushes:048x}{:016x}", Trace::sum(tag.as_bytes()))
    }

    /// The image of an order, and the milliseconds that its layers take.
    pub(super) fn resolve(&self, run: &Run) -> Result<(ResolvedImage, u64), String> {
        let takes = match tag(run) {
            "typo" => {
                return Err("failed to pull app:typo: the registry has no such tag".to_owned());
            }
            "private" if !self.has_login => {
                return Err("failed to pull app:private: access denied".to_owned());
            }
            "big" => 45_000,
            _ => 800,
        };
        let image = run.pinned_image.clone().unwrap_or_else(|| ResolvedImage {
            digest: self.digest(tag(run)),
            architectures: ["amd64".to_owned()].into(),
            is_loaded: false,
            is_pushed: false,
            is_stale: false,
        });
        Ok((image, takes))
    }
}
