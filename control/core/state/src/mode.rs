//! The mode of the leads, which decides the commands that they may propose.

use control_model::feature::FLOOR;

use crate::{base::KnowledgeBase, command::Command};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The log is empty, or of a level below [`FLOOR`].
    BelowFloor,
    /// The leads have lost history, and the clusters may know more than they do.
    Relearning,
    Normal,
}

impl Mode {
    #[must_use]
    pub fn of(kb: &KnowledgeBase) -> Self {
        if kb.meta().level() < FLOOR {
            Self::BelowFloor
        } else if kb.recovery().is_relearning() {
            Self::Relearning
        } else {
            Self::Normal
        }
    }

    /// A relearning stops the leader's own decisions. A user's command comes inside [`Command::Once`], and applying it decides.
    #[must_use]
    pub fn allows(self, command: &Command) -> bool {
        match command {
            Command::InitMesh(_) | Command::RaiseLevel { .. } => true,
            Command::Bind(_)
            | Command::Unbind { .. }
            | Command::StartMigration(_)
            | Command::AdvanceMigration { .. }
            | Command::StartTransfer(_)
            | Command::PlanMoves(_)
            | Command::DropMoves { .. }
            | Command::Preempt { .. }
            | Command::EndUpdate { .. }
            | Command::Autoscale { .. }
            | Command::Fleet { .. } => self == Self::Normal,
            _ => self != Self::BelowFloor,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{apply, mesh};

    #[test]
    fn an_old_log_takes_only_a_rise_and_a_relearning_no_decision() {
        let rise = Command::RaiseLevel { level: FLOOR };
        let decision = Command::Unbind {
            slot: "shop/app/web#0".parse().unwrap(),
            epoch: 1,
        };
        let loss = Command::Reincarnate {
            cluster: "edge".parse().unwrap(),
            incarnation: 0,
            steps: 1,
        };
        let mut kb = KnowledgeBase::default();
        for (command, allowed) in [
            (Command::InitMesh(mesh()), [true, false, false]),
            (
                Command::RaiseLevel { level: FLOOR - 1 },
                [true, false, false],
            ),
            (rise.clone(), [true, true, true]),
            (loss, [true, true, false]),
        ] {
            apply(&mut kb, 1_000, command).unwrap();
            let mode = Mode::of(&kb);
            let found = [&rise, &Command::Tick, &decision].map(|it| mode.allows(it));
            assert_eq!(found, allowed, "{mode:?}");
        }
    }
}
