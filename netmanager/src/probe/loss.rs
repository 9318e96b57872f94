//! Packet loss on the path to a peer, from the outcomes of its last probes.
//!
//! An outage loses probes in one run, and a lossy path in many. Only the runs decide, so a blip is no loss.

/// A path is lossy from this many runs of misses in its last [`RECENT`] probes ...
const ONSET_RUNS: u32 = 3;
const RECENT: u32 = 24;
/// ... until there is at most one in this many.
const REMEMBERED: u32 = 48;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Loss {
    /// One bit per probe, the newest lowest; 1 is a miss.
    misses: u64,
    /// The probes since the first answer, or since the path became lossy; at most [`REMEMBERED`].
    probes: u32,
    is_lossy: bool,
}

impl Loss {
    pub(super) fn answered(&mut self) {
        self.push(0);
    }

    /// Misses before the first answer are those of a tunnel that is being set up.
    pub(super) fn missed(&mut self) {
        if self.probes > 0 {
            self.push(1);
        }
    }

    fn push(&mut self, bit: u64) {
        self.misses = self.misses << 1 | bit;
        self.probes = (self.probes + 1).min(REMEMBERED);
        if self.is_lossy {
            self.is_lossy = self.runs(REMEMBERED) > 1;
        } else if self.runs(RECENT) >= ONSET_RUNS {
            self.is_lossy = true;
            self.probes = self.last(RECENT).ilog2() + 1;
        }
    }

    const fn last(self, probes: u32) -> u64 {
        self.misses & ((1 << probes) - 1)
    }

    const fn runs(self, probes: u32) -> u32 {
        let misses = self.last(probes);
        (misses & !(misses >> 1)).count_ones()
    }

    /// True while quick probes should tell if a recent miss was loss.
    pub(super) const fn is_suspected(self) -> bool {
        self.last(RECENT) != 0 && !self.is_lossy
    }

    /// The lost round trips of a lossy path, in steps of 5 %.
    pub(super) fn percent(self) -> Option<u8> {
        let steps = || (20 * self.last(self.probes).count_ones()).div_ceil(self.probes);
        self.is_lossy.then(|| 5 * steps().max(1) as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(probes: &str) -> Option<u8> {
        let mut loss = Loss::default();
        for probe in probes.chars() {
            match probe {
                'x' => loss.missed(),
                _ => loss.answered(),
            }
        }
        loss.percent()
    }

    #[test]
    fn repeated_misses_are_loss_and_an_outage_is_not() {
        let clean = ".".repeat(50);
        for (probes, want) in [
            ("xxxxxx..x..x..".to_owned(), None),
            (format!("{clean}xxxxxx......xxx.."), None),
            (format!("{clean}xx..x.xx.."), Some(50)),
            (format!("{clean}xx..x.xx..{clean}"), None),
            ("x.........".repeat(10), Some(10)),
        ] {
            assert_eq!(after(&probes), want, "{probes}");
        }
    }
}
