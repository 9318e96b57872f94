//! Pushed images, and the uploads that goals need. Their content is in the leads' files, outside the log.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    feature::Feature,
    goal::{image_objection, is_digest},
    image::{ResolvedImage, short_name},
    name::{Name, ServiceName},
};
use serde::{Deserialize, Serialize};

use super::{Applications, service::Service};
use crate::{
    marks::Touch,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    template::Template,
};

const MAX_PUSHED: usize = 1_000;
/// The time for which an image is kept although no version of a service names it.
const UNUSED_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedImage {
    /// That of its archive.
    pub digest: String,
    pub since_ms: u64,
}

impl Applications {
    /// The services of a namespace.
    pub fn services_of_namespace<'a>(
        &'a self,
        namespace: &'a Name,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a Service)> {
        let first = ServiceName {
            namespace: namespace.clone(),
            application: Name::least(),
            service: Name::least(),
        };
        let services = self.services.range(first..).map(|(name, it)| (name, &**it));
        services.take_while(move |(name, _)| name.namespace == *namespace)
    }

    pub(crate) fn push_image(
        &mut self,
        meta: &Meta,
        namespace: &Name,
        name: &str,
        digest: Option<&str>,
    ) -> Outcome {
        let refuse = |problem: String| {
            Err(Refusal::Invalid {
                path: "image".to_owned(),
                problem,
            })
        };
        let objection =
            image_objection(name).or(name.contains('@').then_some("leave the digest out"));
        if let Some(way_out) = objection {
            return refuse(format!("{name:?} is not the name of an image: {way_out}"));
        }
        let (name, now) = (short_name(name), meta.log_time_ms());
        let templates = self
            .services_of_namespace(namespace)
            .flat_map(|(_, it)| it.templates());
        let used: BTreeSet<_> = templates
            .filter_map(|it| it.image.as_deref().map(short_name))
            .collect();
        let mut images = self.pushed.get(namespace).cloned().unwrap_or_default();
        let before = images.remove(&name).map(|it| it.digest);
        images
            .retain(|name, it| used.contains(name) || now < it.since_ms.saturating_add(UNUSED_MS));
        match digest {
            None if before.is_none() => {
                return refuse(format!("{name} was not pushed to namespace {namespace}"));
            }
            None => {}
            Some(digest) if !is_digest(digest) => {
                return refuse(format!("{digest:?} is not the digest of an upload"));
            }
            Some(_) if images.len() >= MAX_PUSHED => {
                return Err(Refusal::Exhausted {
                    what: "pushed images of a namespace".to_owned(),
                    size: MAX_PUSHED as u64,
                });
            }
            Some(digest) => {
                _ = images.insert(
                    name,
                    PushedImage {
                        digest: digest.to_owned(),
                        since_ms: now,
                    },
                )
            }
        }
        match images.is_empty() {
            true => self.pushed.remove(namespace),
            false => self.pushed.insert(namespace.clone(), images),
        };
        // These wait for an image, perhaps for this one.
        let waiting = self
            .services_of_namespace(namespace)
            .filter(|(_, it)| it.versions.image.is_none());
        for service in waiting.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.marks.touch_service(&service, Touch::Bindings);
        }
        Ok(if before.as_deref() == digest {
            Applied::Unchanged
        } else {
            Applied::Changed
        })
    }

    /// The image that instances of `template` must run: the version's, or else the last one pushed under its name.
    #[must_use]
    pub fn ordered_image(
        &self,
        name: &ServiceName,
        template: &Arc<Template>,
    ) -> Option<ResolvedImage> {
        let pinned = self.services.get(name)?.pinned_image(template);
        let pinned = pinned.map(|it| ResolvedImage::clone(it));
        pinned.or_else(|| self.pushed_image(&name.namespace, template))
    }

    /// The upload that a template's image stands for now.
    pub(crate) fn pushed_image(
        &self,
        namespace: &Name,
        template: &Template,
    ) -> Option<ResolvedImage> {
        let pushed = self
            .pushed
            .get(namespace)?
            .get(&short_name(template.image.as_ref()?))?;
        Some(ResolvedImage {
            digest: pushed.digest.clone(),
            architectures: BTreeSet::new(),
            is_loaded: false,
            is_pushed: true,
            is_stale: false,
        })
    }

    /// Marks the uploads of a service's current version that have come back, so that they change no existing volume.
    pub(crate) fn age_uploads(
        &mut self,
        meta: &Meta,
        name: &ServiceName,
        has_come_back: impl Fn(&String) -> bool,
    ) {
        let is_supported = meta.supports(Feature::OldUploads);
        let Some(service) = self.services.get_mut(name).filter(|_| is_supported) else {
            return;
        };
        let template = service.template.clone();
        for digest in template.runtime.uploads().filter(|it| has_come_back(it)) {
            Arc::make_mut(service)
                .versions
                .old_uploads
                .insert(digest.clone());
        }
    }

    /// Marks the uploads of every service's current version as old, for a state that may have missed later uploads.
    pub(crate) fn age_all_uploads(&mut self, meta: &Meta) {
        for name in Vec::from_iter(self.services.keys().cloned()) {
            self.age_uploads(meta, &name, |_| true);
        }
    }

    /// The uploads of `template` that are not the last which the service's owner has applied.
    #[must_use]
    pub fn old_uploads(&self, name: &ServiceName, template: &Template) -> BTreeSet<String> {
        let is_latest = |digest: &String| {
            self.services.get(name).is_some_and(|service| {
                !service.versions.old_uploads.contains(digest)
                    && service.template.runtime.uploads().any(|it| it == digest)
            })
        };
        let uploads = template.runtime.uploads();
        uploads.filter(|it| !is_latest(it)).cloned().collect()
    }

    /// The digests of the uploads that a namespace may need, also for a rollback.
    #[must_use]
    pub fn uploads_in<'a>(&'a self, namespace: &'a Name) -> BTreeSet<&'a String> {
        let pushed = self
            .pushed
            .get(namespace)
            .into_iter()
            .flat_map(|it| it.values());
        let mut digests: BTreeSet<_> = pushed.map(|it| &it.digest).collect();
        for (_, service) in self.services_of_namespace(namespace) {
            digests.extend(service.templates().flat_map(|it| it.runtime.uploads()));
            let earlier = service.versions.earlier.iter().map(|it| &it.image);
            let images = earlier.chain([&service.versions.image]).flatten();
            digests.extend(images.filter(|it| it.is_pushed).map(|it| &it.digest));
        }
        digests
    }
}
