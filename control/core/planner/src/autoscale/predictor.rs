//! Forecasts a load from its daily pattern, and scores each forecast against plain reaction.
//!
//! ```text
//!  forecast = the mean at that time of day (UTC) over the last days + today's recent deviation from those means
//!  reaction = the load of the period before
//! ```
//!
//! A forecast is scored before its period is learnt, so the score is out of sample.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The length of a period. A period's number is its Unix time divided by this.
pub const PERIOD_MS: u64 = 300_000;
const PERIODS_PER_DAY: u64 = 86_400_000 / PERIOD_MS;
/// The newest day has at least one part in this many of a mean.
const DAYS: i64 = 4;
/// The periods over which the deviation is averaged, and for which it stays valid.
const DEVIATION_PERIODS: u64 = 8;
/// Forecasts that must be scored before one is used: six hours.
const MIN_FORECASTS: u32 = 72;
/// A forecast wins if its error is below this share of reaction's. The margin keeps luck from winning.
const WINNING_PERCENT: u64 = 90;
/// Loads are capped here, so that no sum overflows.
const MAX_LOAD: u64 = 1 << 40;
/// The fixed point of the decaying sums.
const ONE: u64 = 1 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Predictor {
    /// The mean and the days behind it, by period of the day.
    means: BTreeMap<u64, (i64, i64)>,
    deviation: i64,
    /// The number and the load of the latest period.
    last: Option<(u64, u64)>,
    forecasts: u32,
    // Sums over the scored periods, which decay within about a day.
    forecast_error: u64,
    reaction_error: u64,
    load: u64,
}

/// The accuracy of the last day or so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Score {
    /// The forecasts that were scored; 0 on the first day.
    pub forecasts: u32,
    /// The forecasts' mean absolute error, in thousandths of the mean load.
    pub forecast_error_permille: u32,
    /// The error of expecting the previous period's load instead, in thousandths of the mean load.
    pub reaction_error_permille: u32,
    /// True if the forecast is used.
    pub wins: bool,
}

impl Predictor {
    /// The expected mean load of a period; `None` until its time of day has been seen.
    #[must_use]
    pub fn forecast(&self, period: u64) -> Option<u64> {
        let (mean, _) = self.means.get(&(period % PERIODS_PER_DAY))?;
        Some(u64::try_from(mean + self.deviation_at(period)).unwrap_or(0))
    }

    fn deviation_at(&self, period: u64) -> i64 {
        match self.last {
            Some((last, _)) if last.abs_diff(period) <= DEVIATION_PERIODS => self.deviation,
            _ => 0,
        }
    }

    /// Scores the forecast for a period that has ended, then learns its mean load. Use a fine unit, such as thousandths.
    pub fn record(&mut self, period: u64, load: u64) {
        let load = load.min(MAX_LOAD);
        let reaction = self
            .last
            .filter(|(last, _)| last.checked_add(1) == Some(period));
        if let (Some(forecast), Some((_, reaction))) = (self.forecast(period), reaction) {
            let add =
                |sum: &mut u64, value: u64| *sum = *sum - *sum / PERIODS_PER_DAY + value * ONE;
            add(&mut self.forecast_error, forecast.abs_diff(load));
            add(&mut self.reaction_error, reaction.abs_diff(load));
            add(&mut self.load, load);
            self.forecasts = self.forecasts.saturating_add(1);
        }
        let (sample, deviation) = (load as i64, self.deviation_at(period));
        let (mean, days) = self
            .means
            .entry(period % PERIODS_PER_DAY)
            .or_insert((sample, 0));
        self.deviation = deviation + (sample - *mean - deviation) / DEVIATION_PERIODS as i64;
        *days = DAYS.min(*days + 1);
        *mean += (sample - *mean) / *days;
        self.last = Some((period, load));
    }

    #[must_use]
    pub fn score(&self) -> Score {
        let permille = |error: u64| {
            let permille = u128::from(error) * 1000 / u128::from(self.load.max(1));
            u32::try_from(permille).unwrap_or(u32::MAX)
        };
        let is_better = self.forecast_error < self.reaction_error / 100 * WINNING_PERCENT;
        Score {
            forecasts: self.forecasts,
            forecast_error_permille: permille(self.forecast_error),
            reaction_error_permille: permille(self.reaction_error),
            wins: self.forecasts >= MIN_FORECASTS && is_better,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    const DAY: u64 = PERIODS_PER_DAY;

    /// Busy in every second hour.
    fn shifts(period: u64) -> u64 {
        [10_000, 90_000][(period / 12 % 2) as usize]
    }

    fn taught(
        mut predictor: Predictor,
        periods: Range<u64>,
        load: impl Fn(u64) -> u64,
    ) -> Predictor {
        for period in periods {
            predictor.record(period, load(period));
        }
        predictor
    }

    #[test]
    fn a_daily_pattern_is_used_after_a_day_and_six_hours() {
        assert_eq!(
            taught(Predictor::default(), 0..100, shifts).forecast(100),
            None
        );
        let early = taught(Predictor::default(), 0..DAY + 71, shifts);
        assert!(!early.score().wins);
        let ready = taught(early, DAY + 71..DAY + 84, shifts);
        let score = ready.score();
        assert!(
            score.wins && score.reaction_error_permille > 100,
            "{score:?}"
        );
        assert_eq!(score.forecast_error_permille, 0);
        assert_eq!(ready.forecast(DAY + 84), Some(90_000));
    }

    #[test]
    fn a_pattern_that_ends_stops_winning_within_hours() {
        let learnt = taught(Predictor::default(), 0..3 * DAY, shifts);
        assert!(learnt.score().wins);
        assert!(
            !taught(learnt, 3 * DAY..3 * DAY + 72, |_| 50_000)
                .score()
                .wins
        );
    }

    #[test]
    fn a_constant_load_is_no_win() {
        assert!(
            !taught(Predictor::default(), 0..3 * DAY, |_| 50_000)
                .score()
                .wins
        );
    }

    #[test]
    fn a_busier_day_raises_the_forecast_until_the_readings_are_old() {
        let learnt = taught(Predictor::default(), 0..DAY, |_| 50_000);
        let busier = taught(learnt, DAY..DAY + 24, |_| 100_000);
        assert!(busier.forecast(DAY + 24) > Some(95_000));
        assert_eq!(busier.forecast(DAY + 48), Some(50_000));
    }

    proptest! {
        #[test]
        fn any_series_keeps_the_state_and_the_forecasts_bounded(series in vec((0..3_u64, any::<u64>()), 0..900)) {
            let (mut predictor, mut period) = (Predictor::default(), 0);
            for (step, load) in series {
                period += step;
                predictor.record(period, load >> (load % 64));
                prop_assert!(predictor.forecast(period + 1) <= Some(2 * MAX_LOAD));
            }
            prop_assert!(predictor.means.len() as u64 <= DAY);
            let score = predictor.score();
            prop_assert!(!score.wins || score.forecast_error_permille <= score.reaction_error_permille);
        }
    }
}
