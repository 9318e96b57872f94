//! Validates `spec.fleet`, the services of a fleet, and a service's `fallback`.

use std::collections::BTreeSet;

use super::Check;
use crate::{
    goal::{
        Application, Portion, Service, Writers,
        document::{
            SpecDoc, Text,
            fleet::{SelectorDoc, WaveDoc},
        },
        fleet::{
            ClusterSelector, Fleet, MAX_FLEET_BYTES, MAX_WAVES, Pause, Wave, WaveSites,
            has_placeholder, substitute, values_problem,
        },
        runtime::Restart,
        time,
    },
    label::{self, Class},
    name::{Name, ServiceName},
};

/// Thirty days.
const MAX_PAUSE_S: u64 = 2_592_000;

impl Check {
    pub(super) fn fallbacks(
        &mut self,
        spec: &SpecDoc,
        application: &mut Application,
        declared: &BTreeSet<&str>,
    ) {
        for (i, document) in spec.services.iter().enumerate() {
            let (Some(text), Ok(name)) = (&document.fallback, document.name.value.parse()) else {
                continue;
            };
            let (path, app) = (format!("spec.services[{i}].fallback"), &application.name);
            let standby = match text.value.contains('/') {
                true => self.parse::<ServiceName>(&path, text),
                false => (self.declared(&path, text, declared)).map(|it| app.service(&it)),
            };
            let problem = match &standby {
                Some(it) if it.namespace != app.namespace => {
                    Some("is in another namespace: name a service of the same namespace")
                }
                Some(it) if *it == app.service(&name) => {
                    Some("is the service itself: name another one")
                }
                _ => None,
            };
            if let Some(problem) = problem {
                let message = format!("{:?} {problem}", text.value);
                self.error(&path, text.referenced.line(), message);
            }
            if let Some(service) = application.services.get_mut(&name) {
                service.fallback = standby;
            }
        }
    }

    pub(super) fn fleet(&mut self, spec: &SpecDoc, application: &mut Application) {
        let Some(written) = &spec.fleet else {
            return;
        };
        let (document, line) = (&written.value, written.referenced.line());
        if let Some(problem) = values_problem(&document.values) {
            self.error("spec.fleet.values", line, problem);
        }
        for (i, document) in spec.services.iter().enumerate() {
            let name = document.name.value.parse().ok();
            let service = name.and_then(|it| application.services.get(&it));
            for (field, problem) in service.map(objections).unwrap_or_default() {
                let line = document.name.referenced.line();
                self.error(&format!("spec.services[{i}]{field}"), line, problem);
            }
        }
        let max_failed = document.rollout.max_failed.as_ref();
        let check = document
            .rollout
            .check
            .as_ref()
            .and_then(|it| self.fleet_check(it, application));
        application.fleet = Some(Box::new(Fleet {
            check,
            selector: self.selector("spec.fleet", line, &document.cluster_selector),
            values: document.values.clone(),
            waves: self.waves(line, &document.rollout.waves),
            max_failed: max_failed.and_then(|it| self.sites("spec.fleet.rollout.maxFailed", it)),
        }));
        let bytes = serde_json::to_vec(application).map_or(0, |it| it.len());
        if bytes > MAX_FLEET_BYTES {
            let message = format!(
                "has {bytes} bytes, and a fleet may have {MAX_FLEET_BYTES}, since the leads hold a copy for each site: put large files into an image or an upload"
            );
            self.error("spec", line, message);
        }
    }

    fn fleet_check(&mut self, text: &Text, application: &Application) -> Option<Name> {
        const PATH: &str = "spec.fleet.rollout.check";
        let name: Name = self.parse(PATH, text)?;
        let problem = match application.services.get(&name) {
            None => "is no service of this goal: add a job of that name to spec.services",
            Some(it) if it.runtime.restart != Restart::Never => {
                "must be able to fail: give it restart: never"
            }
            Some(it) if it.replicas == 0 => "would never run: give it a replica",
            Some(_) => return Some(name),
        };
        self.error(PATH, text.referenced.line(), format!("{name} {problem}"));
        None
    }

    fn selector(&mut self, parent: &str, line: u64, document: &SelectorDoc) -> ClusterSelector {
        let path = format!("{parent}.clusterSelector");
        let selector = ClusterSelector {
            labels: document.match_labels.clone(),
            expressions: self.requirements(
                &format!("{path}.matchExpressions"),
                &document.match_expressions,
            ),
        };
        for (key, value) in &selector.labels {
            if !label::is_key(key) || !label::is_value(value) {
                let message = format!(
                    "{key:?}: {value:?} is not a label: write up to 63 letters, digits, '-', '_' and '.' for each"
                );
                self.error(&format!("{path}.matchLabels"), line, message);
            }
        }
        let expressions = selector.expressions.iter().map(|it| &it.key);
        let mut keys = selector.labels.keys().chain(expressions);
        if let Some(key) = keys.find(|it| Class::of(it).is_some()) {
            let message = format!(
                "{key} counts only where an admin has stated it: demand it in the services' constraints"
            );
            self.error(&path, line, message);
        }
        selector
    }

    fn sites(&mut self, path: &str, text: &Text) -> Option<Portion> {
        let count = text.value.trim().parse().ok().map(Portion::Count);
        let portion = count.or_else(|| text.value.parse().ok());
        if portion.is_none() {
            let message = format!(
                "{:?} is not a number of sites: use a whole number, or 0% to 100%",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        portion
    }

    fn waves(&mut self, line: u64, documents: &[WaveDoc]) -> Vec<Wave> {
        if documents.len() > MAX_WAVES {
            let message = format!(
                "has {} waves, and the limit is {MAX_WAVES}: join some",
                documents.len()
            );
            self.error("spec.fleet.rollout.waves", line, message);
            return Vec::new();
        }
        let mut waves = Vec::new();
        for (i, document) in documents.iter().enumerate() {
            let path = format!("spec.fleet.rollout.waves[{i}]");
            let pause = document.pause.as_ref();
            let pause = pause.and_then(|it| self.pause(&format!("{path}.pause"), it));
            let sites = match (&document.clusters, &document.cluster_selector) {
                (Some(text), None) => self.wave_size(&format!("{path}.clusters"), text, &waves),
                (None, Some(it)) => Some(WaveSites::Selected(self.selector(&path, line, it))),
                _ => {
                    let message = "give exactly one of clusters and clusterSelector";
                    self.error(&path, line, message);
                    None
                }
            };
            let pause = pause.unwrap_or(Pause::Seconds(0));
            waves.extend(sites.map(|sites| Wave { sites, pause }));
        }
        waves
    }

    fn wave_size(&mut self, path: &str, text: &Text, earlier: &[Wave]) -> Option<WaveSites> {
        let size = self.sites(path, text)?;
        let covers_it = |wave: &Wave| match (&wave.sites, size) {
            (WaveSites::UpTo(Portion::Count(had)), Portion::Count(it))
            | (WaveSites::UpTo(Portion::Percent(had)), Portion::Percent(it)) => *had >= it,
            _ => false,
        };
        if size.is_zero() || earlier.iter().any(covers_it) {
            let message = format!(
                "{} adds no site: use 1 or more, and count those of the earlier waves too",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        Some(WaveSites::UpTo(size))
    }

    fn pause(&mut self, path: &str, text: &Text) -> Option<Pause> {
        if text.value.eq_ignore_ascii_case("manual") {
            return Some(Pause::Manual);
        }
        let seconds = time::seconds(&text.value).ok();
        let seconds = seconds.filter(|it| *it <= MAX_PAUSE_S);
        if seconds.is_none() {
            let message = format!(
                "{:?} is not a pause: use manual, or a time of up to 30d such as 1h",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        seconds.map(|it| Pause::Seconds(it as u32))
    }
}

/// The fields of a service that a fleet cannot have, each with the reason.
fn objections(service: &Service) -> Vec<(&'static str, String)> {
    let words = || service.command.iter().chain(&service.runtime.args);
    let is_script = |(flag, word): (&String, &String)| {
        flag.starts_with('-')
            && flag.ends_with('c')
            && flag.len() <= 5
            && substitute(word, "", |_| None).is_err()
            && words().any(|it| it.ends_with("sh"))
    };
    let mut rest = service.clone();
    let texts = Vec::from_iter(rest.templated().map(std::mem::take));
    let mut invalid = texts
        .iter()
        .filter_map(|it| substitute(it, "", |_| Some("")).err());
    let refused = [
        (
            service.writers == Writers::One,
            ".writers",
            "one would stop a site's instance whenever its uplink fails: leave it out, since an instance with its own volume stops before the next starts",
        ),
        (
            !service.constraints.clusters.is_empty(),
            ".constraints.cluster",
            "is each member's own in a fleet: choose the sites with spec.fleet.clusterSelector",
        ),
        (
            !service.vips.is_empty(),
            ".vips",
            "cannot be the same in every site: leave them out, and call the service by its name",
        ),
        (
            !service.ingress.is_empty(),
            ".ingress",
            "has no effect, since a member stays in its site: leave it out",
        ),
        (
            service.published.iter().any(|it| !it.clusters.is_empty()),
            ".ports",
            "publish.clusters would be taken by every member: leave it out, and each opens the port in its own site",
        ),
        (
            words().zip(words().skip(1)).any(is_script),
            "",
            "a value in a shell's script would run as code: put it in env, and write \"$NAME\" in the script",
        ),
        (
            serde_json::to_string(&rest).is_ok_and(|it| has_placeholder(&it)),
            "",
            "placeholders are replaced only in env, command, args, the content of files, externalName, addresses and backup.repository: remove the others",
        ),
    ];
    let refused = refused.into_iter().filter(|it| it.0);
    let refused = refused.map(|(_, field, problem)| (field, problem.to_owned()));
    refused.chain(invalid.next().map(|it| ("", it))).collect()
}
