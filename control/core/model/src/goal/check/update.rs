//! Validates the update settings of a service.

use super::Check;
use crate::goal::{
    Portion, Runtime, UpdatePolicy, Writers,
    document::{ServiceDoc, Text},
};

impl Check {
    pub(super) fn update(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        (writers, runtime): (Option<Writers>, &Runtime),
    ) -> UpdatePolicy {
        let mut portion = |field: &str, text: &Option<Text>| -> Option<Portion> {
            self.parse(&format!("{path}.{field}"), text.as_ref()?)
        };
        let max_unavailable = portion("maxUnavailable", &document.max_unavailable);
        let max_surge = portion("maxSurge", &document.max_surge);
        let seconds = document.min_ready_seconds.as_ref();
        let min_ready_s =
            seconds.and_then(|it| self.seconds(&format!("{path}.minReadySeconds"), it, 0..=86_400));
        let obstacle = if writers == Some(Writers::One) {
            Some("writers: one stops the old instance first")
        } else if runtime.has_exclusive_volume() {
            Some("an instance with a volume of its own stops before the next starts")
        } else if max_surge.is_some_and(Portion::is_zero) {
            Some("maxSurge is 0 too")
        } else {
            None
        };
        if let (Some(obstacle), Some(text)) = (obstacle, &document.max_unavailable)
            && max_unavailable.is_some_and(Portion::is_zero)
        {
            let message = format!("0 allows no update, because {obstacle}: use 1 or more");
            let path = format!("{path}.maxUnavailable");
            self.error(&path, text.referenced.line(), message);
        }
        UpdatePolicy {
            min_ready_s,
            max_unavailable,
            max_surge,
        }
    }
}
