//! A Compose service's `image` and `build`.

use super::{Project, disk, options::pairs};
use crate::{draft::Build, field::Field, input::Uploads, names::label, service::ServiceDraft};

impl<'a> Project<'a> {
    pub(super) fn image(&mut self, service: &mut ServiceDraft<'a>) {
        let source = service.source;
        let (build, named) = (source.get("build"), source.get("image").word());
        service.goal.image = named.map(str::to_owned);
        let is_asked = self.options.build || source.get("pull_policy").peek() == Some("build");
        if !build.is_set() {
            source.require("image");
        } else if self.options.uploads == Uploads::Never {
            match named {
                None => build.refuse("only weft apply builds images: run it in the project's folder, or add image to the service"),
                Some(_) => build.dropped("only weft apply builds images, so the service runs the one in image"),
            }
        } else if let Some(image) = named.filter(|it| it.contains('/') && !is_asked) {
            build.accept();
            build.info(format!(
                "{image} is pulled: weft apply --build builds it instead"
            ));
        } else {
            let application = self.draft.goal.name.clone();
            let image = service.goal.image.get_or_insert_with(|| {
                label(&format!("{}-{}", application.name, service.name)).to_string()
            });
            let option = |key| build.is_map().then(|| build.get(key));
            self.draft.builds.push(Build {
                image: image.clone(),
                application,
                service: service.name.clone(),
                is_named: named.is_some() && !is_asked,
                arguments: self.arguments(source),
                dockerfile: option("dockerfile_inline")
                    .and_then(Field::word)
                    .map(str::to_owned),
            });
        }
    }

    fn arguments(&self, service: Field<'a>) -> Vec<String> {
        let build = service.get("build");
        let located =
            |field: Field<'_>, path: &str| match path.contains("://") || path.starts_with("git@") {
                true if !path.starts_with('-') => path.to_owned(),
                _ => disk::resolve(field.origin, path, self.host)
                    .to_string_lossy()
                    .into_owned(),
            };
        let mut words = Vec::from_iter(
            service
                .get("platform")
                .word()
                .map(|it| format!("--platform={it}")),
        );
        if !build.is_map() {
            words.push(located(build, build.word().unwrap_or(".")));
            return words;
        }
        let context = located(
            build.get("context"),
            build.get("context").word().unwrap_or("."),
        );
        if let Some(file) = build.get("dockerfile").word() {
            let is_local = context.starts_with('/') && !file.starts_with('/');
            words.push(if is_local {
                format!("--file={context}/{file}")
            } else {
                format!("--file={file}")
            });
        }
        for key in ["target", "network"] {
            words.extend(build.get(key).word().map(|it| format!("--{key}={it}")));
        }
        for (key, flag) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
            words.extend(build.get(key).is_true().then(|| flag.to_owned()));
        }
        let args = build.get("args");
        let args: Vec<_> = match args.is_map() {
            true => args
                .entries()
                .into_iter()
                .map(|(name, it)| (name, it.text()))
                .collect(),
            false => args
                .items()
                .into_iter()
                .filter_map(Field::word)
                .map(|it| {
                    it.split_once('=')
                        .map_or((it, None), |(name, value)| (name, Some(value)))
                })
                .collect(),
        };
        for (name, value) in args {
            let value = value
                .map(str::to_owned)
                .or_else(|| self.variables.get(name));
            words.extend(
                value
                    .filter(|it| build.spend(it.len()))
                    .map(|it| format!("--build-arg={name}={it}")),
            );
        }
        for (field, name, path) in pairs(build.get("additional_contexts"), &['=']) {
            words.push(format!("--build-context={name}={}", located(field, path)));
        }
        for field in [build.get("secrets"), build.get("ssh")]
            .into_iter()
            .filter(|it| !it.is_empty())
        {
            field.breaks("a build gets no secrets: build the image yourself, name it in image, and run weft image push");
        }
        words.push(context);
        words
    }
}
