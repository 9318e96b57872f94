//! A calling node: its [`Feedback`], its policy and the kernel's choice.

use std::time::Duration;

use ebpf_common::{
    call::Queue,
    layout::{VIP_SPARES_SHIFT, Vip},
    pick,
};

use super::{Meter, World};
use crate::{
    feedback::{Feedback, Observed, Verdict},
    policy::{self, Advice, Candidate, NetworkView, PolicyState, View, VipPolicy},
};

#[derive(Default)]
pub(super) struct Caller {
    feedback: Feedback,
    chosen: PolicyState,
    advice: Vec<Advice>,
    vip: Vip,
    run: Vec<u32>,
    pub(super) verdicts: Vec<Verdict>,
    pub(super) meter: Meter,
    /// The numbers of its idle connections.
    pub(super) pool: Vec<usize>,
}

impl Caller {
    pub(super) fn new(world: &World<'_>) -> Self {
        let mut caller = Self {
            meter: Meter::new(world.distances_ms.len()),
            ..Self::default()
        };
        caller.tick(world, Duration::ZERO);
        caller
    }

    pub(super) fn tick(&mut self, world: &World<'_>, now: Duration) {
        self.meter.scan(now, self.feedback.timeout());
        let observed = world
            .distances_ms
            .iter()
            .enumerate()
            .map(|(server, ms)| Observed {
                identity: server as u128,
                distance: Duration::from_millis((*ms).into()),
                waiting: self.meter.loads[server] & 0xffff,
                sample: std::mem::take(&mut self.meter.samples[server]),
            });
        self.verdicts = self
            .feedback
            .step(&Vec::from_iter(observed), world.ejects, now);
        let advice: Vec<_> = self.verdicts.iter().map(|it| Advice::from(*it)).collect();
        if advice != self.advice {
            self.advice = advice;
            self.plan(world);
        }
    }

    fn plan(&mut self, world: &World<'_>) {
        let candidates = (0..).zip(&self.advice).map(|(index, advice)| Candidate {
            index,
            identity: index.into(),
            node: index + 1,
            advice: *advice,
            ..Candidate::default()
        });
        let candidates: Vec<_> = candidates.collect();
        let sight = NetworkView {
            rtt_us: (1..)
                .zip(world.distances_ms.iter().map(|ms| ms * 1_000))
                .collect(),
            ..NetworkView::default()
        };
        let view = View {
            here: 0,
            sight: &sight,
        };
        let wanted = VipPolicy {
            policy: world.policy,
            instance: None,
        };
        self.run = policy::slots(wanted, &candidates, view, &mut self.chosen);
        let spares = policy::spares(world.policy, &candidates, view, &self.run);
        self.vip = Vip {
            slot_count: self.run.len() as u32,
            policy: world.policy.code(),
            flags: (spares.len() as u8) << VIP_SPARES_SHIFT,
            ..Vip::default()
        };
        self.run.extend(spares);
    }

    pub(super) fn pick(&self, hash: u32) -> usize {
        let first = pick::slot(hash, self.vip.slot_count).unwrap();
        let offsets = (0..).map_while(|turn| pick::compared(&self.vip, first, turn));
        let costs = offsets.enumerate().filter_map(|(turn, offset)| {
            let slot = self.run[offset as usize];
            let server = pick::backend_of(slot) as usize;
            let queue = Queue {
                load: self.meter.loads[server],
                until_s: 1,
                ..self.verdicts[server].queue()
            };
            (turn == 0 || !pick::declines(&queue, slot, hash, 0))
                .then(|| (pick::cost(&queue, slot, self.vip.policy, hash, 0), server))
        });
        costs.min_by_key(|it| it.0).unwrap().1
    }
}
