//! Validates an application's priority, partition and budget, and a service's location.

use std::collections::BTreeMap;

use super::Check;
use crate::goal::{
    Budget,
    document::{AreaDoc, SpecDoc, Whole},
    location::{Area, Location},
    size::{MAX_CONSTRAINT_BYTES, MAX_LABELS, MAX_PRIORITY, MIN_PRIORITY},
};

impl Check {
    pub(super) fn priority(&mut self, spec: &SpecDoc) -> i32 {
        let range = i64::from(MIN_PRIORITY)..=i64::from(MAX_PRIORITY);
        let number = spec.priority.as_ref();
        let priority = number.and_then(|it| self.whole("spec.priority", it, range));
        priority.unwrap_or(0)
    }

    pub(super) fn area(&mut self, path: &str, document: &AreaDoc) -> Option<Area> {
        let AreaDoc {
            latitude,
            longitude,
            ..
        } = document;
        let centre = Location::parse(&latitude.value, &longitude.value).map_err(|error| {
            let text = if error.field == "latitude" {
                latitude
            } else {
                longitude
            };
            self.error(
                &format!("{path}.{}", error.field),
                text.referenced.line(),
                error.to_string(),
            );
        });
        let radius = self.parse(&format!("{path}.maxDistance"), &document.max_distance)?;
        Some(Area {
            centre: centre.ok()?,
            radius,
        })
    }

    pub(super) fn budget(&mut self, spec: &SpecDoc) -> Option<Budget> {
        let written = spec.budget.as_ref()?;
        let mut limit = |path, number: Option<&Whole>| self.whole(path, number?, 1..=1_000_000_000);
        let watts = limit("spec.budget.watts", written.watts.as_ref());
        let carbon_g_h = limit("spec.budget.carbon", written.carbon.as_ref());
        watts.or(carbon_g_h).map(|_| Budget { watts, carbon_g_h })
    }

    pub(super) fn partition(&mut self, spec: &SpecDoc) -> Option<BTreeMap<String, String>> {
        let written = spec.partition.as_ref()?;
        let (labels, line) = (&written.value, written.referenced.line());
        let bytes = labels.iter().map(|(key, value)| key.len() + value.len());
        for (amount, unit, most) in [
            (labels.len(), "entries", MAX_LABELS),
            (bytes.sum(), "bytes", MAX_CONSTRAINT_BYTES),
        ] {
            if amount > most {
                let message = format!(
                    "has {amount} {unit}, and the limit is {most}: give its clusters one label in common, and name that"
                );
                self.error("spec.partition", line, message);
            }
        }
        (!labels.is_empty()).then(|| labels.clone())
    }
}
