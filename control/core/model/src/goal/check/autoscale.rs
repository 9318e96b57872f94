//! Validates a service's `autoscale`.

use super::Check;
use crate::goal::{
    Autoscale, MAX_REPLICAS, Service,
    document::{AutoscaleDoc, ServiceDoc, Text},
};

/// The highest CPU target. An instance may use more than it requests, so it can exceed 100.
const MAX_CPU_PERCENT: u32 = 1_000;

impl Check {
    pub(super) fn autoscale(&mut self, path: &str, document: &AutoscaleDoc) -> Option<Autoscale> {
        let replicas = 1..=i64::from(MAX_REPLICAS);
        let min = match &document.min {
            Some(number) => self.whole(&format!("{path}.min"), number, replicas.clone()),
            None => Some(1),
        };
        let max = self.whole(&format!("{path}.max"), &document.max, replicas);
        let cpu_percent = match &document.cpu {
            Some(text) => self.cpu_percent(&format!("{path}.cpu"), text).map(Some),
            None => Some(None),
        };
        let calls_per_instance = match &document.calls_per_instance {
            Some(number) => {
                let path = format!("{path}.callsPerInstance");
                self.whole(&path, number, 1..=1_000_000_000).map(Some)
            }
            None => Some(None),
        };
        let response_time = match &document.response_time {
            Some(text) => self.parse(&format!("{path}.responseTime"), text).map(Some),
            None => Some(None),
        };
        Some(Autoscale {
            min: min?,
            max: max?,
            cpu_percent: cpu_percent?,
            calls_per_instance: calls_per_instance?,
            response_time: response_time?,
            predict: document.predict,
        })
    }

    /// A bare number is refused: elsewhere it means vCPUs.
    fn cpu_percent(&mut self, path: &str, text: &Text) -> Option<u32> {
        let digits = text.value.strip_suffix('%');
        let percent = digits.and_then(|it| it.trim().parse::<u32>().ok());
        let percent = percent.filter(|it| (1..=MAX_CPU_PERCENT).contains(it));
        if percent.is_none() {
            let message = format!(
                "{:?} is not a share of requests.cpu: write 1% to {MAX_CPU_PERCENT}%, as in 70%",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        percent
    }

    /// Checks `autoscale` against the rest of its service.
    pub(super) fn autoscale_fits(&mut self, path: &str, document: &ServiceDoc, service: &Service) {
        let (Some(written), Some((field, problem))) =
            (&document.autoscale, service.autoscale_problem())
        else {
            return;
        };
        let line = match field {
            "replicas" => document.replicas.as_ref().map(|it| it.referenced.line()),
            "autoscale.cpu" => written.cpu.as_ref().map(|it| it.referenced.line()),
            "autoscale.responseTime" => written
                .response_time
                .as_ref()
                .map(|it| it.referenced.line()),
            _ => None,
        };
        let line = line.unwrap_or_else(|| written.max.referenced.line());
        self.error(&format!("{path}.{field}"), line, problem);
    }
}
