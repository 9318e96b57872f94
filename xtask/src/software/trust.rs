//! Small applications that each try one of Weft's promises. No case disturbs a cluster, so all run at once.

mod jobs;
mod placing;
mod updates;
mod volumes;

use super::{
    measured::{self, Until},
    stage::Case,
};

pub(super) const CASES: &[Case] = &[
    ("one copy", volumes::one_copy),
    ("owner", volumes::owner),
    ("hostPath", volumes::host_path),
    ("no room", updates::no_room),
    ("migrate", updates::migrate_waits),
    ("jobs", jobs::exit_codes),
    ("spread", placing::spread),
    ("names", placing::link_wins),
    ("latency", placing::latency_limit),
    ("autoscale", |stage| {
        measured::autoscale(stage, Until::ScaledUp)
    }),
];
