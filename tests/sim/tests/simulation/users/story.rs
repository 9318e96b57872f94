//! A story, and its text form.
//!
//! ```text
//!  seed 17                           the randomness of the network, the disks and the clocks
//!  leads 1
//!  cluster 2 takeover                with two workers, which may replace its agent
//!  cluster 0
//!  weft apply --wait {"metadata":…}  a goal without apiVersion and kind
//!  at finishing power-off target 20  armed until a move reaches that stage; for 20 s
//!  weft migrate shop/app/db/0 --to cluster1
//!  settle
//! ```
//!
//! The other steps are in `session.rs` and `faults.rs`. A line that begins with `#` is a comment.

use std::{fmt, str::FromStr};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Story {
    pub(crate) seed: u64,
    pub(crate) leads: usize,
    pub(crate) clusters: Vec<ClusterShape>,
    pub(crate) steps: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterShape {
    pub(crate) workers: usize,
    pub(crate) has_takeover: bool,
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}\nleads {}", self.seed, self.leads)?;
        for it in &self.clusters {
            let takeover = if it.has_takeover { " takeover" } else { "" };
            writeln!(f, "cluster {}{takeover}", it.workers)?;
        }
        self.steps.iter().try_for_each(|it| writeln!(f, "{it}"))
    }
}

impl FromStr for Story {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut story = Self::default();
        for line in text.lines().filter(|it| !it.starts_with('#')) {
            match Vec::from_iter(line.split_whitespace())[..] {
                [] => {}
                ["seed", seed] => story.seed = seed.parse()?,
                ["leads", count] => story.leads = count.parse()?,
                ["cluster", workers, ref rest @ ..] => story.clusters.push(ClusterShape {
                    workers: workers.parse()?,
                    has_takeover: rest == ["takeover"],
                }),
                _ => story.steps.push(line.to_owned()),
            }
        }
        Ok(story)
    }
}
