//! Draws steps from a seed. A run has time for some thirty, so the weights favour the steps that it has not taken
//! yet, and those that meet a state which will not last: a cut, a limit, a stuck update, no replicas.

use std::{collections::BTreeMap, mem::discriminant};

use weft_rig::random::Random;

use super::{
    limits::Limit,
    model::{FIELDS, Field, Model, Rollout, Site, Step, Workload},
};

/// Multiplies the weight of a kind of step that was not drawn yet.
const NOVELTY: usize = 3;
const FIELDS_PER_EDIT: usize = 4;

pub(super) struct Generator {
    random: Random,
    drawn: Vec<Step>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            drawn: Vec::new(),
        }
    }

    pub(super) fn first_model(&mut self) -> Model {
        let replicas = [
            (Workload::Web(Site::Berlin), 1),
            (Workload::Web(Site::Paris), self.random.index(2)),
            (Workload::Goal, 1 + self.random.index(2)),
        ];
        let rollout = |replicas| Rollout {
            replicas,
            ..Rollout::default()
        };
        Model {
            goal_site: Site::ALL[self.random.index(2)],
            rollouts: replicas.map(|(it, count)| (it, rollout(count))).into(),
            fields: FIELDS.map(|(field, values)| (field, values[0])).into(),
            secret: 0,
            is_cut: false,
            lacks_crd: false,
            has_pending_edit: false,
            limit: None,
            has_denied_update: false,
        }
    }

    /// Two steps of different kinds, so that the leads keep their majority.
    pub(super) fn pair(&mut self, model: &Model) -> [Step; 2] {
        let first = self.step(model, None);
        let mut model = model.clone();
        model.apply(&first);
        let second = self.step(&model, Some(&first));
        [first, second]
    }

    fn step(&mut self, model: &Model, partner: Option<&Step>) -> Step {
        let mut choices = self.choices(model);
        for (weight, step) in &mut choices {
            let is_alike = |it: &Step| {
                discriminant(it) == discriminant(step) && it.workload() == step.workload()
            };
            if partner.is_some_and(is_alike) {
                *weight = 0;
            } else if !self.drawn.iter().any(is_alike) {
                *weight *= NOVELTY;
            }
        }
        let step = self.weighted(choices);
        self.drawn.push(step.clone());
        step
    }

    fn choices(&mut self, model: &Model) -> Vec<(usize, Step)> {
        let mut choices = vec![
            (24, self.edit(model)),
            (4, Step::RestartLead(self.random.index(3))),
        ];
        let age = self.drawn.iter().rev().position(|it| *it == Step::Cut);
        choices.push(match age {
            Some(age) if model.is_cut => (8 * age * age.saturating_sub(1), Step::Heal),
            _ if self.drawn.last() == Some(&Step::Heal) => (0, Step::Cut),
            _ => (10, Step::Cut),
        });
        let focus = |site| if model.has_leads(site) { 1 } else { 3 };
        for site in Site::ALL {
            choices.push((3 * focus(site), Step::RestartAgent(site)));
            choices.push((3 * focus(site), Step::RestartNetManagers(site)));
            // Most faults of an absence show only together with a restart.
            let is_withheld = self.drawn.last() == Some(&Step::WithholdNetManagers(site));
            let restart = if is_withheld { 30 } else { 0 };
            choices.push((restart, Step::RestartAgent(site)));
            choices.push((restart + 2, Step::RestartKubelets(site)));
            choices.push((2, Step::WithholdNetManagers(site)));
        }
        choices.push(match model.goal_site {
            _ if model.lacks_crd => (2, Step::RestoreCrd),
            Site::Berlin => (8, Step::RemoveCrd),
            Site::Paris => (0, Step::RemoveCrd),
        });
        choices.extend(self.limit_choices(model));
        for &workload in model.rollouts.keys() {
            if model.limit.is_some() && model.site(workload) == model.goal_site {
                continue;
            }
            let factor = match workload {
                Workload::Web(site) => focus(site),
                Workload::Goal => 2,
            };
            let steps = self.workload_choices(model, workload).into_iter();
            choices.extend(steps.map(|(weight, step)| (weight * factor, step)));
        }
        choices
    }

    /// A limit meets no edit in its cluster but the denied update: how far a Deployment got would depend on timing.
    fn limit_choices(&mut self, model: &Model) -> Vec<(usize, Step)> {
        let Some(limit) = model.limit else {
            let mut own = model
                .rollouts
                .iter()
                .filter(|it| model.site(*it.0) == model.goal_site);
            let is_calm = own.all(|(_, it)| !it.is_pending && !it.is_stuck);
            let weight = 30 * usize::from(is_calm && model.rollouts[&Workload::Goal].replicas > 0);
            return vec![(
                weight,
                Step::Impose(Limit::ALL[self.random.index(Limit::ALL.len())]),
            )];
        };
        let age = self
            .drawn
            .iter()
            .rev()
            .position(|it| matches!(it, Step::Impose(_)));
        let is_denied = limit != Limit::SecretPolicy && !model.has_denied_update;
        vec![
            (6 * age.unwrap_or(0).pow(2), Step::Lift),
            (40 * usize::from(is_denied), Step::DeniedUpdate),
            (30, Step::RestartAgent(model.goal_site)),
            (20, Step::DeletePods(Workload::Goal)),
            (10, Step::EvictPod(Workload::Goal)),
        ]
    }

    /// A stuck update meets no other edit of its workload: a Deployment's mix of versions would depend on timing.
    fn workload_choices(&mut self, model: &Model, workload: Workload) -> Vec<(usize, Step)> {
        let rollout = &model.rollouts[&workload];
        if rollout.replicas == 0 {
            // A standby waits for the cut.
            let is_standby = workload == Workload::Web(Site::Paris) && !model.is_cut;
            let weight = if is_standby { 3 } else { 25 };
            return vec![(weight, Step::Scale(workload, 1 + self.random.index(2)))];
        }
        let loss = if rollout.is_stuck { 6 } else { 1 };
        let mut choices = vec![
            (loss, Step::DeletePods(workload)),
            (loss, Step::EvictPod(workload)),
            (2, Step::Update(workload)),
        ];
        if rollout.is_stuck {
            choices.push((2, Step::Revert(workload)));
            return choices;
        }
        choices.push((2, Step::Scale(workload, 0)));
        choices.push((1, Step::Scale(workload, 3 - rollout.replicas)));
        let stuck = match workload {
            _ if rollout.is_pending => 0,
            Workload::Goal => 4,
            Workload::Web(_) => usize::from(model.fields[&Field::PublishNotReady] == "false"),
        };
        choices.push((stuck, Step::StuckUpdate(workload)));
        if workload == Workload::Goal {
            choices.push((4, Step::RotateSecret));
        }
        choices
    }

    fn edit(&mut self, model: &Model) -> Step {
        let is_stuck = Site::ALL
            .iter()
            .any(|it| model.rollouts[&Workload::Web(*it)].is_stuck);
        let weights = FIELDS.map(|(field, values)| {
            let is_set = model.fields[&field] != values[0];
            let weight = match field {
                // These hide other steps from the oracle, so they are soon undone.
                Field::Selector | Field::PublishNotReady | Field::InternalTrafficPolicy
                    if is_set =>
                {
                    12
                }
                // The twin would never answer all calls.
                Field::PublishNotReady if is_stuck => 0,
                Field::Selector => 2,
                _ if field.needs_leads() => 2,
                _ => 1,
            };
            (weight, (field, values))
        });
        let mut fields = BTreeMap::new();
        for _ in 0..FIELDS_PER_EDIT {
            let (field, values) = self.weighted(weights.to_vec());
            let others = values.iter().filter(|it| **it != model.fields[&field]);
            fields.insert(field, self.weighted(others.map(|it| (1, *it)).collect()));
        }
        Step::Edit(fields)
    }

    fn weighted<T>(&mut self, choices: Vec<(usize, T)>) -> T {
        let point = self
            .random
            .index(choices.iter().map(|(weight, _)| weight).sum());
        let mut sum = 0;
        let chosen = choices.into_iter().find(|(weight, _)| {
            sum += weight;
            point < sum
        });
        chosen.expect("the point is below the sum").1
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashSet};

    use super::*;

    fn steps(seed: u64) -> Vec<Step> {
        let mut generator = Generator::new(seed);
        let mut model = generator.first_model();
        for _ in 0..12 {
            for step in generator.pair(&model) {
                model.apply(&step);
            }
            model.settle();
        }
        generator.drawn
    }

    #[test]
    fn a_seed_decides_the_steps() {
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
    }

    #[test]
    fn fifteen_seeds_draw_every_kind_of_step_and_every_field() {
        let steps: Vec<_> = (1..=15).flat_map(steps).collect();
        let kinds: HashSet<_> = steps.iter().map(discriminant).collect();
        let mut fields: BTreeSet<Field> = BTreeSet::new();
        for step in &steps {
            if let Step::Edit(edit) = step {
                fields.extend(edit.keys());
            }
        }
        assert_eq!((kinds.len(), fields.len()), (20, FIELDS.len()));
    }
}
