//! Decides whether a slot with `move: auto` moves with its volumes: the gain of a week must pay for the bytes and the pause.

use std::fmt;

use control_model::{
    goal::Bytes,
    mover::TransferLimits,
    name::{Name, Slot},
    placement::Reservation,
    secret::Value,
};
use control_state::{
    applications::MoveCause,
    command::Command,
    eligibility::{Unfit, View},
    query::data,
    volumes::StartTransfer,
};

use super::{
    objective::egress_ueur_gib,
    payoff::{Hurdle, Payoff},
    problem::Problem,
};

const HOUR_MS: u64 = 3_600_000;
/// The least stay after a move, over which its price is spread, and after a failed one.
const STAY_H: u64 = 7 * 24;
const BACK_OFF_H: u64 = 24;
/// The rate of a copy between clusters that state no uplink. It is also a relay's limit.
const DEFAULT_BPS: u64 = 100_000_000;
/// The pause is a restart, and a second for each GiB that the final pass may have to read.
const RESTART_S: u64 = 3;
/// A second of pause costs as much as this many seconds of running.
const PAUSE_FACTOR: u64 = 600;

#[derive(Clone, Debug)]
pub(crate) struct DataMove {
    to: Name,
    bytes: u64,
    copy_s: u64,
    pause_s: u64,
    payback_h: u64,
    pays: bool,
    rest_h: u64,
}

impl DataMove {
    /// The move with the largest gain after its price; `None` if no other cluster is better.
    pub(crate) fn best(view: &View<'_>, slot: &Slot) -> Option<Self> {
        let (kb, app) = (view.kb, slot.service.app());
        let (bytes, problem) = (data::data_bytes(kb, slot)?, Problem::of(view, &app));
        let (from, stay) = (
            problem.cluster(&data::data_of(kb, slot)?.cluster)?,
            problem.layout(),
        );
        let slots = Vec::from_iter(kb.applications().transfer_members(slot).into_keys());
        let numbers = Vec::from_iter(slots.iter().filter_map(|it| problem.number(it)));
        let moves = kb
            .applications()
            .moves_of(&app)
            .filter(|it| slots.contains(&it.slot) && it.cause == MoveCause::Goal);
        let free_ms = moves
            .map(|it| {
                it.at_ms
                    + HOUR_MS
                        * if it.failure.is_some() {
                            BACK_OFF_H
                        } else {
                            STAY_H
                        }
            })
            .max()
            .unwrap_or(0);
        let pause_s = RESTART_S + (bytes >> 30);
        let pause_price = stay
            .parts_of(&numbers)
            .total()
            .saturating_mul(pause_s * PAUSE_FACTOR)
            / 3_600;
        let options = (0..problem.sites.len())
            .filter(|to| *to != from)
            .filter_map(|to| {
                let (mut go, name) = (stay.clone(), problem.name(to));
                for number in &numbers {
                    go.unplace(*number);
                    go.place(*number, to);
                }
                let price = problem
                    .rates
                    .cost((egress_ueur_gib(from, to, &problem) * u128::from(bytes)) >> 30)
                    .saturating_add(pause_price);
                let payoff = Payoff::of(&stay, &go, &numbers).at_price(price / STAY_H);
                let fits = |it| {
                    view.refusals(it, name, Reservation::New)
                        .iter()
                        .all(|it| matches!(it, Unfit::Volume(_)))
                };
                let gain =
                    Some(payoff.gain()).filter(|gain| *gain > 0 && slots.iter().all(fits))?;
                let bps = [from, to]
                    .into_iter()
                    .filter_map(|it| problem.sites.get(it)?.uplink_bps)
                    .min()
                    .unwrap_or(DEFAULT_BPS);
                let it = Self {
                    to: name.clone(),
                    bytes,
                    copy_s: bytes.saturating_mul(8) / bps.max(1),
                    pause_s,
                    payback_h: price.div_ceil(gain),
                    pays: payoff.clears(Hurdle::Usual),
                    rest_h: free_ms.saturating_sub(view.now_ms).div_ceil(HOUR_MS),
                };
                Some(((it.pays, gain.saturating_sub(price / STAY_H)), it))
            });
        options.rev().max_by_key(|it| it.0).map(|it| it.1)
    }

    /// `None` unless it is due. The leader adds the key.
    pub(crate) fn command(&self, slot: &Slot) -> Option<Command> {
        let start = StartTransfer {
            slot: slot.clone(),
            cluster: Some(self.to.clone()),
            node: None,
            limits: TransferLimits::default(),
            snapshot: None,
            key: Value::default(),
            rationale: Some(self.to_string()),
        };
        (self.pays && self.rest_h == 0).then(|| Command::StartTransfer(Box::new(start)))
    }
}

impl fmt::Display for DataMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            to,
            pause_s,
            payback_h,
            ..
        } = self;
        let (size, minutes) = (Bytes::new(self.bytes).rounded(), self.copy_s / 60 + 1);
        write!(
            f,
            "moving its {size} to {to} takes about {minutes} min, pauses it for about {pause_s} s, and pays back in {payback_h} h"
        )?;
        match (self.pays, self.rest_h) {
            (false, _) => write!(f, "; that gain is too small, so it stays"),
            (true, 0) => Ok(()),
            (true, hours) => write!(f, "; after its last move, it stays for {hours} h more"),
        }
    }
}
