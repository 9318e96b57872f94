//! Formats a fleet's state, for the control API and for goals that clusters declare.

use control_api::fleet::{Fleet, FleetPhase, FleetRevision, FleetSite, WaveVerdict};
use control_model::goal::{
    crd::SiteCounts,
    fleet::{Pause, member_name},
};
use control_planner::fleets::{self, SiteState};
use control_state::{
    base::KnowledgeBase,
    clusters::ClusterState,
    fleets::{Fate, FleetState, Revision, Rollout},
};

/// A site that is not ready so long after its update has stalled.
const STARTING_MS: u64 = 600_000;

#[must_use]
pub fn fleet(base: &KnowledgeBase, state: &FleetState, now_ms: u64) -> Fleet {
    let mut counts = SiteCounts::default();
    let sites = fleets::sites(base, state, now_ms).into_iter().map(|it| {
        let (is_current, pin) = (
            it.revision == Some(state.target()),
            state.pins.get(it.cluster),
        );
        let (word, count, reason) = match it.state {
            SiteState::Ready if pin.is_some() && pin == it.revision.as_ref() => {
                ("ready", &mut counts.ready, String::new())
            }
            SiteState::Ready if is_current => ("ready", &mut counts.ready, String::new()),
            SiteState::Ready => ("outdated", &mut counts.outdated, turn(state, it.revision)),
            SiteState::Waiting(reason) => ("starting", &mut counts.starting, reason),
            SiteState::Offline => ("offline", &mut counts.offline, String::new()),
            SiteState::Failed(reason) => ("failed", &mut counts.failed, reason),
            SiteState::Blocked(reason) => ("blocked", &mut counts.blocked, reason),
            SiteState::Leaving => (
                "leaving",
                &mut counts.leaving,
                "it no longer matches, and runs on until weft rollout prune".to_owned(),
            ),
        };
        *count += 1;
        FleetSite {
            cluster: it.cluster.to_string(),
            application: member_name(&state.goal.name, it.cluster).to_string(),
            state: word.to_owned(),
            reason,
            revision: it.revision,
            wave: it.wave.filter(|_| is_current).map(|it| it + 1),
            pinned: pin.is_some(),
            offline_since_ms: match base.clusters().get(it.cluster).map(|it| it.state) {
                Some(ClusterState::Lost { since_ms }) => Some(since_ms),
                _ => None,
            },
        }
    });
    let sites = Vec::from_iter(sites);
    let (phase, message) = match &state.rollout {
        Some(rollout) => of_rollout(state, rollout, &sites, now_ms),
        None => at_rest(state, (counts, &sites), now_ms),
    };
    // A later revision without a goal of its own may have been undone too.
    let undone = state
        .revisions
        .range(state.requested..)
        .next_back()
        .filter(|it| matches!(it.1.fate, Fate::Undone(_)));
    let number = undone.map_or(state.requested, |it| *it.0);
    let fate = state.revisions.get(&number).map(|it| &it.fate);
    Fleet {
        name: state.goal.name.to_string(),
        revision: state.target(),
        stable: state.stable,
        phase,
        message,
        undone: match fate {
            _ if state.requested == state.target() => None,
            Some(Fate::Undone(it)) => Some(format!("revision {number} was undone: {it}")),
            _ => Some(format!("revision {number} was rolled back")),
        },
        wave: state.rollout.as_ref().map(|it| it.wave + 1),
        waves: state.settings().waves().len() as u32,
        counts,
        sites,
        revisions: state.revisions.iter().map(revision).collect(),
    }
}

/// The reason why a site that is ready lacks the target.
fn turn(state: &FleetState, revision: Option<u64>) -> String {
    let Some(rollout) = state
        .rollout
        .as_ref()
        .filter(|_| revision <= Some(state.newest()))
    else {
        return match revision > Some(state.newest()) {
            true => "the leads have lost its revision: apply the goal file again".to_owned(),
            false => "the leader is about to update it".to_owned(),
        };
    };
    let wave = rollout.wave + 1;
    match rollout.hold {
        Some(_) => format!("it waits while wave {wave} is held"),
        None if rollout.is_paused => "it waits while the rollout is paused".to_owned(),
        None => format!("it waits for a wave after wave {wave}"),
    }
}

fn of_rollout(
    state: &FleetState,
    rollout: &Rollout,
    sites: &[FleetSite],
    now_ms: u64,
) -> (FleetPhase, String) {
    let (name, waves) = (&state.goal.name, state.settings().waves());
    let wave = format!("wave {} of {}", rollout.wave + 1, waves.len());
    let revision = state.revisions.get(&rollout.revision);
    let verdict = revision.and_then(|it| it.verdicts.get(&rollout.wave));
    let pause = waves.get(rollout.wave as usize).map(|it| it.pause);
    let promote = format!("weft rollout promote {name} goes on");
    match (&rollout.hold, verdict.zip(pause)) {
        (Some(reason), _) => (
            FleetPhase::Stalled,
            format!("{wave} is held: {reason}; {promote}, and abort goes back"),
        ),
        _ if rollout.is_paused => (FleetPhase::Paused, format!("{wave} is paused: {promote}")),
        (_, Some((verdict, Pause::Manual))) => (
            FleetPhase::Paused,
            format!("{wave} {}; {promote}", verdict.text),
        ),
        (_, Some((verdict, Pause::Seconds(pause)))) => {
            let end_ms = verdict.at_ms.saturating_add(u64::from(pause) * 1_000);
            let minutes = end_ms.saturating_sub(now_ms).div_ceil(60_000);
            let rest = (minutes > 0).then(|| format!("; it is watched for {minutes} min more"));
            let text = format!("{wave} {}{}", verdict.text, rest.unwrap_or_default());
            (FleetPhase::Progressing, text)
        }
        _ if let Some(it) = sites
            .iter()
            .find(|it| it.wave == Some(rollout.wave + 1) && it.state == "starting") =>
        {
            (
                FleetPhase::Progressing,
                format!(
                    "{wave} waits for its sites: in {}, {}",
                    it.cluster, it.reason
                ),
            )
        }
        _ => (
            FleetPhase::Progressing,
            format!(
                "{wave} is being judged, for up to ten minutes if its calls are few, look worse, have paused or fail in all sites"
            ),
        ),
    }
}

fn at_rest(
    state: &FleetState,
    (counts, sites): (SiteCounts, &[FleetSite]),
    now_ms: u64,
) -> (FleetPhase, String) {
    let is_recent = |it: &FleetSite| {
        let site = it.cluster.parse().ok().and_then(|it| state.sites.get(&it));
        site.is_none_or(|site| {
            site.is_outdated || now_ms < site.since_ms.saturating_add(STARTING_MS)
        })
    };
    let describe = |it: &FleetSite| format!("in {}, {}", it.cluster, it.reason);
    let starting = sites
        .iter()
        .find(|it| it.state == "starting" && is_recent(it));
    if let Some(site) = starting {
        return (FleetPhase::Progressing, describe(site));
    }
    let is_ahead = |it: &&FleetSite| it.revision > Some(state.newest());
    let stalled = match sites
        .iter()
        .find(|it| ["starting", "failed", "blocked"].contains(&&*it.state))
    {
        _ if counts.outdated as usize > sites.iter().filter(is_ahead).count() => {
            return (FleetPhase::Progressing, "sites await their turn".to_owned());
        }
        Some(site) => describe(site),
        None if counts.outdated > 0 => {
            "some sites run a revision that the leads have lost: apply its goal file again"
                .to_owned()
        }
        None if counts.leaving > 0 => format!(
            "{} sites no longer match, and run on: weft rollout prune {} stops them",
            counts.leaving, state.goal.name
        ),
        None if counts.ready == 0 && counts.offline > 0 => "every site is offline".to_owned(),
        None if counts.ready == 0 => return (FleetPhase::Running, "no cluster matches".to_owned()),
        None => {
            return (
                FleetPhase::Running,
                "every site that is online is ready".to_owned(),
            );
        }
    };
    (FleetPhase::Stalled, stalled)
}

fn revision((number, revision): (&u64, &Revision)) -> FleetRevision {
    let (state, reason) = match &revision.fate {
        Fate::RollingOut => ("rolling_out", None),
        Fate::Finished => ("finished", None),
        Fate::Replaced => ("replaced", None),
        Fate::Undone(reason) => ("undone", Some(reason.clone())),
    };
    let verdicts = revision.verdicts.iter().map(|(wave, it)| WaveVerdict {
        wave: wave + 1,
        basis: format!("{:?}", it.basis).to_lowercase(),
        text: it.text.clone(),
    });
    let images = revision.images.iter();
    FleetRevision {
        revision: *number,
        state: state.to_owned(),
        reason,
        cause: revision.cause.clone(),
        changes: Vec::new(),
        since_ms: revision.since_ms,
        digests: images
            .map(|(name, it)| (name.to_string(), it.digest.clone()))
            .collect(),
        verdicts: verdicts.collect(),
    }
}
