//! The tests' machine and assertions, and the properties that all formats share.

use std::{
    io,
    path::{Path, PathBuf},
};

use control_model::{
    goal::{self, Application, Tier},
    name::Name,
};

use super::*;

mod compose;
mod compose_identity;
mod compose_lifecycle;
mod compose_mounts;
mod compose_options;
mod kubernetes;
mod kubernetes_losses;
mod orchestrators;
mod writer;

/// Files below `/shop` by their relative paths, and variables as `$NAME`.
struct FakeHost<'a>(&'a [(&'a str, &'a str)]);

impl Host for FakeHost<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        self.0
            .iter()
            .find(|it| it.0.strip_prefix('$') == Some(name))
            .map(|it| it.1.to_owned())
    }

    fn read(&self, path: &Path, _: usize) -> io::Result<Entry> {
        let mut names = BTreeSet::new();
        for (name, text) in self.0 {
            match Path::new("/shop")
                .join(name)
                .strip_prefix(path)
                .map(|it| it.iter().next())
            {
                Ok(None) => {
                    return Ok(Entry::File {
                        bytes: text.as_bytes().to_vec(),
                        is_executable: name.ends_with(".sh"),
                        is_private: name.starts_with("key"),
                    });
                }
                Ok(Some(first)) => drop(names.insert(first.to_string_lossy().into_owned())),
                Err(_) => {}
            }
        }
        let folder = (!names.is_empty()).then(|| Entry::Folder(names.into_iter().rev().collect()));
        folder.ok_or(io::ErrorKind::NotFound.into())
    }
}

fn input(text: &str) -> Input {
    Input {
        name: "f".to_owned(),
        folder: "/shop".into(),
        text: text.to_owned(),
        tier: None,
    }
}

fn options() -> Options {
    Options {
        path: Some("/shop/k8s".into()),
        allow_losses: true,
        ..Options::default()
    }
}

fn attempt(
    inputs: &[Input],
    options: &Options,
    host: &[(&str, &str)],
) -> Result<Conversion, Refused> {
    convert(
        Format::of(&inputs[0].text).unwrap(),
        inputs,
        options,
        &FakeHost(host),
    )
}

#[track_caller]
fn converted(text: &str, host: &[(&str, &str)]) -> Conversion {
    attempt(&[input(text)], &options(), host).unwrap()
}

#[track_caller]
fn assert_refused(text: &str, cause: &str) {
    let error = attempt(&[input(text)], &options(), &[])
        .unwrap_err()
        .to_string();
    assert!(error.contains(cause), "{error}");
}

impl Conversion {
    fn application(&self) -> Application {
        goal::parse(&self.goal).unwrap().remove(0)
    }

    /// Compares its first application with the indented `spec` of a goal file. One without `project` may leave out what
    /// every Compose project has.
    #[track_caller]
    fn assert_spec(&self, spec: &str) {
        let (head, _) = self.goal.split_once("\nspec:").unwrap();
        let wanted = goal::parse(&format!("{head}\nspec:{spec}"))
            .unwrap()
            .remove(0);
        let mut got = self.application();
        if wanted.project.is_none() && got.project.take().is_some() {
            for service in got.services.values_mut() {
                service.keeps_layer = false;
                service.networks.remove("shop_default");
            }
        }
        assert!(
            got == wanted,
            "got:\n{}wanted:\n{}",
            self.goal,
            write(&wanted)
        );
    }

    /// Each loss as its line, severity and last key.
    fn losses(&self) -> String {
        let losses = self.notes.iter().filter(|it| it.severity > Severity::Info);
        let losses: Vec<_> = losses
            .map(|it| {
                format!(
                    "{} {} {}",
                    it.line,
                    it.severity,
                    it.field.rsplit('.').next().unwrap()
                )
            })
            .collect();
        losses.join(", ")
    }

    /// As `name=value`; also checks that no value stands anywhere else.
    fn secret_values(&self) -> Vec<String> {
        let show = |secret: &Secret| {
            let value = str::from_utf8(secret.value.reveal()).unwrap();
            assert!(!format!("{self:?}").contains(value), "{value}");
            format!("{}={value}", secret.name)
        };
        self.secrets.iter().map(show).collect()
    }
}

/// One file of each format, with the number 16 and the image `web`.
const SAMPLES: [&str; 5] = [
    "services:\n  a:\n    image: web\n    ports: [{ target: 16 }]\n    deploy: { replicas: 16, resources: { limits: { cpus: 16 } } }\n    command: |\n      run\n      on\n",
    "kind: Deployment\nmetadata: { name: a }\nspec:\n  replicas: 16\n  template: { spec: { containers: [{ image: web, resources: { limits: { cpu: 16 } } }] } }\n",
    "{ \"microservices\": [\n\t{ \"microservice_name\": \"a\", \"code\": web, \"memory\": 16, \"port\": 16 }\n] }\n",
    "kind: Application\nmetadata: { name: a, qos: { pricing: 16 } }\n---\nkind: Pod\nmetadata: { name: a }\nspec: { containers: [{ image: web }] }\n",
    "kind: CodecoApp\nmetadata: { name: a }\nspec:\n  codecoapp-msspec:\n  - serviceName: a\n    podspec: { containers: [{ image: web }] }\n    serviceChannels: [{ otherService: { serviceName: a }, advancedChannelSettings: { maxDelay: 16 } }]\n",
];

#[test]
fn another_spelling_gives_the_same_goal_and_notes_or_names_the_cause() {
    for sample in SAMPLES {
        let wanted = converted(sample, &[]);
        assert_eq!(converted(&format!("\u{feff}{sample}"), &[]), wanted);
        let numbers = [
            "'16'", "\"16\"", "16.0", "+16", "0x10", "0o20", "1_6", "1.6e1",
        ]
        .map(|it| ("16", it));
        for (from, to) in [
            ("\n", "\r\n"),
            ("\n", "\r"),
            ("web", "'web'"),
            ("web", "\"w\\u0065b\""),
        ]
        .into_iter()
        .chain(numbers)
        {
            assert_eq!(converted(&sample.replace(from, to), &[]), wanted, "{to:?}");
        }
        for bad in ["016", "1,6", "NaN", "1e99"] {
            assert_refused(
                &sample.replace("16", &format!("'{bad}'")),
                &format!("{bad:?} is not"),
            );
        }
    }
}

#[test]
fn an_unknown_field_in_any_mapping_is_reported_with_its_line_and_strict_refuses_it() {
    let strict = Options {
        strict: true,
        ..options()
    };
    attempt(&[input(SAMPLES[0])], &strict, &[]).unwrap();
    for sample in SAMPLES {
        for (at, _) in sample.match_indices("{ ") {
            let text = format!("{} novel: 1,{}", &sample[..=at], &sample[at + 1..]);
            let wanted = format!("{} dropped novel", sample[..=at].lines().count());
            assert!(converted(&text, &[]).losses().contains(&wanted), "{text}");
            let error = attempt(&[input(&text)], &strict, &[])
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("novel") && error.contains("--strict"),
                "{error}"
            );
        }
    }
}

#[test]
fn a_goal_file_is_never_taken_for_another_format() {
    for text in [
        "",
        "[",
        "services: [a]",
        "spec: { services: {} }",
        "services: {}\nkind: MeshApplication",
        "kind: Mesh\napiVersion: weft.dev/v2",
    ] {
        assert_eq!(Format::of(text), None, "{text}");
    }
}

#[test]
fn the_limits_of_goal_files_hold_also_for_what_references_multiply() {
    let doubling = |line: fn(usize) -> String| (0..40).map(line).collect::<String>();
    let aliases = doubling(|i| format!("x-{0}: &a{0} [*a{i}, *a{i}]\n", i + 1));
    assert_refused(
        &format!("services: {{}}\nx-0: &a0 a\n{aliases}"),
        "250000 keys",
    );
    assert_refused(
        &format!("services: {{}}\nx: {}{}", "[".repeat(70), "]".repeat(70)),
        "deeper",
    );
    assert_refused(
        &format!("services: {{}}\n#{}", "a".repeat(2 << 20)),
        "2 MiB",
    );
    assert_refused("services: &a { b: *a }", "contains itself");
    let env = doubling(|i| format!("{{ name: A{}, value: $(A{i})$(A{i}) }},", i + 1));
    assert_refused(
        &format!(
            "kind: Pod\nmetadata: {{ name: a }}\nspec: {{ containers: [{{ image: a, env: [{env}] }}] }}"
        ),
        "too large",
    );
    let dotenv = format!("A=a\n{}", "A=$A$A\n".repeat(40));
    let error = attempt(&[input(SAMPLES[0])], &options(), &[(".env", &dotenv)]).unwrap_err();
    assert!(error.to_string().contains("too large"), "{error}");
}

#[test]
fn an_application_has_its_name_even_if_it_is_refused() {
    for (path, wanted) in [
        ("/My_Shop/docker-compose.prod.yml", "default/my-shop"),
        ("/shop/deploy/k8s", "default/shop"),
        ("/shop/blog.yaml", "default/blog"),
    ] {
        let options = Options {
            path: Some(path.into()),
            ..options()
        };
        let found = names(
            Format::Compose,
            &[input("services: { a: { build: . } }")],
            &options,
            &FakeHost(&[]),
        );
        assert_eq!(found.unwrap(), [wanted.parse().unwrap()]);
    }
}
