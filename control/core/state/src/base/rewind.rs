//! Sets log time back after a clock that was far ahead has been corrected.
//!
//! Every recorded time that lies after the corrected one moves back by the same amount, so ages and remaining waits stay
//! as they are. The times are found by their fields' names, which covers those that later versions add.

use serde_json::Value;

use super::KnowledgeBase;
use crate::command::{Applied, Outcome};

/// Times that are not by the log's clock. Durations need no entry: they are too small to lie after any date.
const FOREIGN: [&str; 3] = ["certificate_ends_ms", "read_ms", "rewound_from_ms"];
/// A clock that is behind by more has no valid certificates.
const SHORT_MS: u64 = 31 * 86_400_000;

impl KnowledgeBase {
    pub(super) fn rewind(&mut self, to_ms: u64) -> Outcome {
        let from_ms = self.log_time_ms;
        if to_ms >= from_ms {
            return Ok(Applied::Unchanged);
        }
        let back = |ms: u64| {
            if ms > to_ms {
                ms.saturating_sub(from_ms - to_ms).max(1)
            } else {
                ms
            }
        };
        let Ok(mut json) = serde_json::to_value(&*self) else {
            return Ok(Applied::Unchanged);
        };
        shift_times(&mut json, &back);
        let Ok(mut rewound) = serde_json::from_value::<Self>(json) else {
            return Ok(Applied::Unchanged);
        };
        for (name, token) in self
            .security
            .tokens
            .iter()
            .filter(|(_, it)| it.created_ms <= to_ms)
        {
            rewound.security.tokens.insert(name.clone(), token.clone());
        }
        let nodes = rewound
            .clusters
            .values_mut()
            .flat_map(|it| it.nodes.values_mut());
        for idle_since_ms in nodes.flat_map(|it| it.blocks4.values_mut().flatten()) {
            *idle_since_ms = back(*idle_since_ms);
        }
        for (a, b, since_ms) in self.recent_paths.iter() {
            rewound.recent_paths.set(a, b, Some(back(*since_ms)));
        }
        if from_ms - to_ms <= SHORT_MS {
            rewound.security.rewound_from_ms = from_ms.max(self.security.rewound_from_ms);
        }
        rewound.touch_everything();
        *self = rewound;
        Ok(Applied::Changed)
    }
}

fn shift_times(json: &mut Value, back: &impl Fn(u64) -> u64) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(|it| shift_times(it, back)),
        Value::Object(fields) => {
            for (name, value) in fields
                .iter_mut()
                .filter(|(name, _)| !FOREIGN.contains(&name.as_str()))
            {
                match value.as_u64() {
                    Some(ms) if name.ends_with("_ms") => *value = back(ms).into(),
                    _ => shift_times(value, back),
                }
            }
        }
        _ => {}
    }
}
