//! Finds the calls that have stopped in a wave, and the refusals that have begun. Neither shows among the calls that are answered.

use super::{
    MAX_SAMPLES, USEFUL_CALLS,
    compare::{Comparison, Finding, Sites},
    window::{SITE_CALLS, Window},
};

const LAG_SAMPLES: f64 = super::LAG_SAMPLES as f64;
/// Calls have stopped after three times their usual gap, and 20 s.
const GAPS: f64 = 3.0;
const STOP_SAMPLES: f64 = 4.0;
/// Refusals have begun if they are this many times as frequent as before.
const SURGE: f64 = 4.0;

/// The sites of which something holds, if they are more than half of all.
fn most<'a>(sites: &Sites<'a>, holds: impl Fn(&Window) -> bool) -> Option<Comparison<'a>> {
    let worse = Vec::from_iter(sites.iter().filter(|it| holds(it.1)).map(|it| it.0));
    (2 * worse.len() > sites.len()).then(|| Comparison {
        worse,
        ..Finding::Unexplained.into()
    })
}

/// Finds that most of the wave's sites with steady calls have none any more, while those of the others go on.
pub(super) fn stopped<'a>(wave: &Sites<'a>, others: &Sites<'a>) -> Comparison<'a> {
    // A new leader may lack the past. Few calls may be a visitor's, and those that no other site has a new service's first.
    let calls: f64 = wave.iter().map(|it| it.1.recent.calls).sum();
    let is_known = calls >= USEFUL_CALLS && others.iter().any(|it| it.1.lacks_past());
    let steady = |sites: &Sites<'a>| {
        let all = sites.iter().copied();
        Vec::from_iter(all.filter(|it| it.1.was_steady || is_known && it.1.lacks_past()))
    };
    let (wave, others) = (steady(wave), steady(others));
    let has_stopped = |it: &Window| {
        let limit = (GAPS * it.gap + STOP_SAMPLES).min(f64::from(MAX_SAMPLES) / 2.0);
        f64::from(it.idle) >= limit
    };
    let may_have_stopped = |it: &Window| {
        it.is_quiet() || it.idle > 0 && f64::from(it.idle) + LAG_SAMPLES >= it.after.samples
    };
    match most(&wave, has_stopped) {
        _ if most(&others, Window::is_quiet).is_some() => Finding::Unknown.into(),
        Some(found) => found,
        None if most(&wave, may_have_stopped).is_some() => Finding::Doubtful.into(),
        None => Finding::Unknown.into(),
    }
}

/// True if a site refuses calls, and has reported that too briefly for [`refused`].
pub(super) fn has_just_begun(refusals: &Window) -> bool {
    refusals.idle == 0 && refusals.after.samples <= LAG_SAMPLES
}

/// Finds that most of the wave's sites refuse their own calls, unlike before and unlike the others.
pub(super) fn refused<'a>(wave: &Sites<'a>, others: &Sites<'a>) -> Option<Comparison<'a>> {
    let has_surge = |it: &Window| {
        let usual = it.before.calls / it.before.samples.max(1.0) * it.after.samples;
        it.after.samples > LAG_SAMPLES
            && it.idle <= 1
            && it.after.calls >= (SURGE * usual).max(SITE_CALLS)
    };
    most(wave, has_surge).filter(|_| most(others, has_surge).is_none())
}
