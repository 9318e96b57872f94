//! The difference between a cluster's MeshApplications and the Knowledge Base.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_api::{
    declared::{GoalPhase, GoalState, GoalStates, Goals, about_application},
    fleet::{Fleet, FleetPhase},
    rollout::WaitingSlot,
};
use control_model::{
    declared::Notice,
    feature::Feature,
    goal::{self, Application, GoalError},
    name::{AppName, Name},
};
use control_planner::health::{Evidence, Judge};
use control_state::{apply, base::KnowledgeBase, declared::Declaration, query::fleets};

use super::{Round, steering};
use crate::rollout::rollout;

/// The longest message in a state, bytes: the states of all goals fit into one message of the stream.
const MESSAGE: usize = 1_024;

/// An agent's goals, each read once.
#[derive(Debug, Default)]
pub(super) struct ParsedGoals {
    source: Option<Arc<Goals>>,
    /// Without those that are being deleted.
    specs: BTreeMap<AppName, Result<Application, String>>,
}

impl ParsedGoals {
    pub(super) fn is_of(&self, goals: &Arc<Goals>) -> bool {
        self.source
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(it, goals))
    }

    /// Reads the documents that changed.
    pub(super) fn updated(mut self, goals: Arc<Goals>) -> Self {
        let before = self.source.unwrap_or_default();
        self.specs
            .retain(|name, _| before.get(name) == goals.get(name));
        for (name, goal) in &*goals {
            if let Some(document) = &goal.document {
                self.specs
                    .entry(name.clone())
                    .or_insert_with(|| parse(name, document));
            }
        }
        Self {
            source: Some(goals),
            specs: self.specs,
        }
    }

    /// Notes the declarations that are due; returns the states, or `None` before the agent's first word.
    pub(super) fn compare(
        &self,
        round: &mut Round<'_>,
        evidence: Evidence<'_>,
        now_ms: u64,
    ) -> Option<GoalStates> {
        let (base, goals) = (round.base, self.source.as_ref()?);
        for (name, owner) in &base.declared().owners {
            // An object that is merely missing deletes nothing: the cluster's etcd may be an old copy.
            let is_kept = goals.contains_key(name) && round.admit(&name.namespace).is_ok();
            if owner == round.cluster && !is_kept {
                let _ = round.propose(Declaration::Release(name.clone()));
            }
        }
        let judge = Judge::around(base, evidence, now_ms, goals.keys().cloned().collect());
        let (mut states, lacks) = (
            GoalStates::new(),
            lacks(&base.declared().declared().notices),
        );
        for (name, goal) in &**goals {
            let is_own = base.declared().owners.get(name) == Some(round.cluster);
            let mut state = GoalState {
                version: goal.version.clone(),
                phase: GoalPhase::Progressing,
                message: String::new(),
                ready: 0,
                wanted: 0,
                clusters: BTreeSet::new(),
                granted: BTreeMap::new(),
                sites: None,
            };
            if let Some(fleet) = base.fleets().get(name).filter(|_| is_own) {
                observe_fleet(crate::fleet::fleet(base, fleet, now_ms), &mut state);
            } else if is_own {
                observe(base, &judge, name, &mut state);
                list_granted(round, name, &mut state);
            }
            let annotations = goal.annotations.as_ref().filter(|_| is_own);
            let step = match self.specs.get(name) {
                Some(Ok(spec)) => annotations
                    .map_or(Ok(()), |it| steering::compare(round, name, it))
                    .and_then(|()| apply(round, spec)),
                Some(Err(errors)) => Err(errors.clone()),
                None => delete(round, name).map(Some),
            };
            if let Some(step) = step.unwrap_or_else(|why| Some((GoalPhase::Refused, why))) {
                (state.phase, state.message) = step;
            }
            for lack in lacks.get(name).into_iter().flatten().filter(|_| is_own) {
                state.message = format!("{}; {lack}", state.message);
            }
            let commands = annotations.and_then(|_| steering::commands(round, name));
            let commands = commands.unwrap_or_default();
            let room = MESSAGE.saturating_sub(commands.len());
            state
                .message
                .truncate(state.message.floor_char_boundary(room));
            state.message += &commands;
            states.insert(name.clone(), state);
        }
        Some(states)
    }
}

/// The clusters' findings about each application, such as a DNS name that one of them cannot give it.
fn lacks(notices: &BTreeMap<Name, Vec<Notice>>) -> BTreeMap<AppName, Vec<String>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (cluster, notices) in notices {
        for notice in notices {
            if let Some((name, text)) = about_application(notice) {
                let lack = format!("in cluster {cluster}, {text}: {}", notice.remedy);
                all.entry(name).or_default().push(lack);
            }
        }
    }
    all
}

fn parse(name: &AppName, document: &str) -> Result<Application, String> {
    // The lines are not those of the user's file.
    let text = |error| GoalError { line: 0, ..error }.to_string();
    let specs = goal::parse(document).map_err(|errors| {
        errors
            .0
            .into_iter()
            .map(text)
            .collect::<Vec<_>>()
            .join("; ")
    })?;
    let spec = specs.into_iter().find(|spec| spec.name == *name);
    spec.ok_or_else(|| format!("metadata.name: does not match {name}"))
}

/// Has a goal applied; `None` where the Knowledge Base has it already.
fn apply(round: &mut Round<'_>, spec: &Application) -> Result<Option<(GoalPhase, String)>, String> {
    let (base, name) = (round.base, &spec.name);
    round.admit(&name.namespace)?;
    let is_stored = |spec: &Application| {
        let spec = (base.access()).with_secret_revisions(base.applications(), spec);
        fleets::requested(base, name).is_some_and(|it| *it == *spec)
    };
    // An upgrade leaves an unedited goal as it is. An older leader would undo the defaults.
    let safe = (base.meta().supports(Feature::SafeData) && !is_stored(spec))
        .then(|| spec.clone().with_safe_defaults());
    let spec = safe.as_ref().unwrap_or(spec);
    if base.meta().level() < spec.level() {
        return Err("some leads are too old for its fields: upgrade all of them".to_owned());
    }
    apply::declarations::may_keep(base, round.cluster, spec).map_err(|why| why.to_string())?;
    if base.declared().owners.get(name) == Some(round.cluster) && is_stored(spec) {
        return Ok(None);
    }
    round.propose(Declaration::Apply(spec.clone()))?;
    Ok(Some((
        GoalPhase::Progressing,
        "the leads are applying the application".to_owned(),
    )))
}

fn delete(round: &mut Round<'_>, name: &AppName) -> Result<(GoalPhase, String), String> {
    let base = round.base;
    if base.declared().owners.get(name) == Some(round.cluster) {
        round.admit(&name.namespace)?;
        round.propose(Declaration::Delete(name.clone()))?;
        return Ok((
            GoalPhase::Progressing,
            "the leads are deleting the application".to_owned(),
        ));
    }
    // An application of that name is somebody else's.
    let is_foreign =
        fleets::requested(base, name).is_some() || round.admit(&name.namespace).is_err();
    let prefix = format!("{name}/");
    let owing = base.bindings().owed_stops().iter();
    let owing = owing.filter(|(_, stops)| stops.iter().any(|id| id.service.starts_with(&prefix)));
    let left = base
        .bindings()
        .clusters_of(name)
        .chain(owing.map(|(cluster, _)| cluster))
        .min();
    Ok(match left.filter(|_| !is_foreign) {
        Some(cluster) => (
            GoalPhase::Deleting,
            format!(
                "instances are still terminating in cluster {cluster}; annotate weft.dev/abandon=true to stop waiting"
            ),
        ),
        None => (GoalPhase::Deleted, String::new()),
    })
}

/// Fills in the services that pods may call without a link.
fn list_granted(round: &Round<'_>, name: &AppName, state: &mut GoalState) {
    let base = round.base;
    let Some(spec) = base.applications().get(name).map(|it| &it.spec) else {
        return;
    };
    let has_ipv4 = base
        .clusters()
        .get(round.cluster)
        .is_some_and(|it| it.without_ipv4.is_none());
    for (service, goal) in spec.services.iter().filter(|(_, it)| !it.ports.is_empty()) {
        let mut grants = spec
            .grants
            .iter()
            .filter(|it| matches!(it.to, goal::Grantee::Namespace(_)));
        if grants.any(|it| it.services.is_empty() || it.services.contains(service)) {
            let mut vips = base
                .applications()
                .vips(base.meta(), &name.service(service));
            vips.retain_mut(|vip| {
                vip.addr4 = vip.addr4.filter(|_| has_ipv4);
                vip.instance.is_none()
            });
            state
                .granted
                .insert(service.clone(), (goal.ports.clone(), vips));
        }
    }
}

fn observe_fleet(fleet: Fleet, state: &mut GoalState) {
    (state.ready, state.wanted) = (fleet.counts.ready, fleet.counts.total());
    state.sites = Some(fleet.counts);
    (state.phase, state.message) = match (fleet.undone, fleet.phase) {
        (Some(reason), _) => (GoalPhase::Stalled, reason),
        (_, FleetPhase::Running) => (GoalPhase::Running, fleet.message),
        (_, FleetPhase::Stalled) => (GoalPhase::Stalled, fleet.message),
        _ => (GoalPhase::Progressing, fleet.message),
    };
}

/// Fills in the progress of an application, with the verdict of `weft apply --wait`.
fn observe(base: &KnowledgeBase, judge: &Judge<'_>, name: &AppName, state: &mut GoalState) {
    let Some(mut rollout) = rollout(base, judge, name) else {
        return;
    };
    rollout.await_trials();
    (state.ready, state.wanted) = (rollout.updated, rollout.wanted);
    state.clusters = base.bindings().clusters_of(name).cloned().collect();
    let describe = |wait: &WaitingSlot| {
        let text = format!("{} {}: {}", wait.slot, wait.state.words(), wait.reason);
        text.trim_end_matches(": ").to_owned()
    };
    let failed = rollout.on_trial.iter().find(|it| it.has_failed);
    (state.phase, state.message) = match (rollout.waiting.first(), failed) {
        (Some(wait), _) if wait.is_stuck => (GoalPhase::Stalled, describe(wait)),
        (_, Some(it)) => (GoalPhase::Stalled, format!("{} {}", it.slot, it.reason)),
        (Some(wait), None) => (GoalPhase::Progressing, describe(wait)),
        (None, None) => (GoalPhase::Running, "all instances are ready".to_owned()),
    };
    for warning in &rollout.warnings {
        state.message = format!("{}; {warning}", state.message);
    }
    let application = base.applications().get(name);
    for warning in application.iter().flat_map(|it| it.spec.warnings()) {
        state.message = format!("{}; {warning}", state.message);
    }
}

#[cfg(test)]
mod tests {
    use control_state::command::Command;

    use super::*;
    use crate::{
        fixture,
        rollout::tests::{Mesh, application, web},
    };

    #[test]
    fn a_goal_runs_only_after_its_trial_and_within_its_constraints() {
        let phase = |mesh: &Mesh| {
            let state = r#"{ "version": "", "phase": "refused", "message": "", "ready": 0, "wanted": 0, "clusters": [] }"#;
            let mut state: GoalState = serde_json::from_str(state).unwrap();
            mesh.judged(|judge, name| observe(&mesh.base, judge, name, &mut state));
            state.phase
        };
        let goal = application("app", &web(""), "");
        let mut mesh = Mesh::serving(std::slice::from_ref(&goal));
        let settled_ms = std::mem::replace(&mut mesh.now_ms, 2_000);
        assert_eq!(phase(&mesh), GoalPhase::Progressing);
        mesh.now_ms = settled_ms;
        assert_eq!(phase(&mesh), GoalPhase::Running);

        let spec = goal::parse(&goal.replace("tier: [cloud]", "residency: [jp]"));
        mesh.apply(vec![Command::Apply(spec.unwrap().remove(0).into())]);
        mesh.now_ms += 10_000;
        assert_eq!(phase(&mesh), GoalPhase::Stalled);
    }

    #[test]
    fn a_name_that_another_cluster_lacks_shows_on_its_goal() {
        let notice = |message| serde_json::json!({ "severity": "warning", "message": message, "remedy": "rename it" });
        let notices = serde_json::json!({ "paris": [notice("MeshApplication shop/web: no name"), notice("Service shop/db: no pods")] });
        assert_eq!(
            Vec::from_iter(lacks(&serde_json::from_value(notices).unwrap())),
            [(
                "shop/web".parse().unwrap(),
                vec!["in cluster paris, no name: rename it".to_owned()]
            )]
        );
    }

    #[test]
    fn a_stored_goal_keeps_its_defaults_until_it_is_edited() {
        let name: AppName = "shop/app".parse().unwrap();
        let (cluster, shared) = ("edge".parse().unwrap(), [name.namespace.clone()].into());
        let spec = |program: &str| {
            let document = format!(
                "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app, namespace: shop }}\n\
                 spec: {{ services: [{{ name: web, image: web, command: [{program}] }}] }}\n"
            );
            parse(&name, &document).unwrap()
        };
        let mut base = fixture::base();
        *base.raw().level = Feature::SafeData.level() - 1;
        let stored = Declaration::Apply(spec("a"));
        apply::declarations::declare(&mut base, &cluster, &stored).unwrap();
        *base.raw().level = Feature::SafeData.level();
        let edited = Declaration::Apply(spec("b").with_safe_defaults());
        for (program, due) in [("a", vec![]), ("b", vec![edited])] {
            let mut round = Round {
                base: &base,
                cluster: &cluster,
                shared: &shared,
                refused: &[],
                due: Vec::new(),
            };
            apply(&mut round, &spec(program)).unwrap();
            assert_eq!(round.due, due);
        }
    }

    #[test]
    fn a_goal_is_not_proposed_before_the_level_of_its_fields() {
        let name: AppName = "shop/app".parse().unwrap();
        let (cluster, shared) = ("edge".parse().unwrap(), [name.namespace.clone()].into());
        for (level, fields, is_proposed) in [
            (Feature::Grants.level() - 1, "image: web", true),
            (
                Feature::Grants.level() - 1,
                "image: web, egress: all",
                false,
            ),
            (Feature::Grants.level(), "image: web, egress: all", true),
        ] {
            let document = format!(
                "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app, namespace: shop }}\n\
                 spec: {{ services: [{{ name: web, {fields} }}] }}\n"
            );
            let mut base = fixture::base();
            *base.raw().level = level;
            let mut round = Round {
                base: &base,
                cluster: &cluster,
                shared: &shared,
                refused: &[],
                due: Vec::new(),
            };
            let step = apply(&mut round, &parse(&name, &document).unwrap());
            assert_eq!(step.is_ok(), is_proposed, "{level} {fields}: {step:?}");
            assert_eq!(round.due.len(), usize::from(is_proposed));
        }
    }
}
