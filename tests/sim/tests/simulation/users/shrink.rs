//! Shrinks a story that fails: it drops steps, hosts, services and fields while the same oracle objects.

use std::collections::BTreeSet;

use serde_json::Value;

use super::story::Story;

/// `run` returns the violation of a story, if it has one.
pub(crate) fn shrink(
    mut story: Story,
    violation: &str,
    run: impl Fn(&Story) -> Option<String>,
) -> (Story, String) {
    let oracle = |text: &str| text.split(':').next().map(str::to_owned);
    let mut last = violation.to_owned();
    let mut attempt = |story: &mut Story, smaller: Story| {
        let found = (smaller != *story)
            .then(|| run(&smaller))
            .flatten()
            .filter(|it| oracle(it) == oracle(violation));
        found.map(|text| (*story, last) = (smaller, text)).is_some()
    };
    let mut length = story.steps.len().div_ceil(2);
    while length > 0 {
        let mut end = story.steps.len();
        while end > 0 {
            let (mut smaller, start) = (story.clone(), end.saturating_sub(length));
            smaller.steps.drain(start..end);
            attempt(&mut story, smaller);
            end = start;
        }
        length /= 2;
    }
    let alone = Story {
        leads: 1,
        ..story.clone()
    };
    attempt(&mut story, alone);
    for at in 0..story.clusters.len() {
        let mut smaller = story.clone();
        smaller.clusters[at].has_takeover = false;
        attempt(&mut story, smaller);
    }
    for (service, field) in parts(&story) {
        let smaller = edit_goals(&story, |spec| {
            let services = spec["services"]
                .as_array_mut()
                .expect("a goal has services");
            match (
                services
                    .iter_mut()
                    .find(|it| it["name"] == service.as_str()),
                field.as_str(),
            ) {
                (Some(_), "") => services.retain(|it| it["name"] != service.as_str()),
                (Some(it), field) => _ = it.as_object_mut().and_then(|it| it.remove(field)),
                (None, field) => _ = spec.as_object_mut().and_then(|it| it.remove(field)),
            }
        });
        attempt(&mut story, smaller);
    }
    (story, last)
}

pub(super) fn edit_goals(story: &Story, mut edit: impl FnMut(&mut Value)) -> Story {
    let mut story = story.clone();
    for step in &mut story.steps {
        if let Some(at) = step.find('{') {
            let mut goal: Value =
                serde_json::from_str(&step.split_off(at)).expect("a goal is JSON");
            edit(&mut goal["spec"]);
            *step += &goal.to_string();
        }
    }
    story
}

/// The services, and the fields that the oracles do not rely on, each after its service.
fn parts(story: &Story) -> BTreeSet<(String, String)> {
    let mut parts = BTreeSet::new();
    edit_goals(story, |spec| {
        let services = super::session::services(spec).chain([("", &*spec)]);
        for (name, object) in services {
            let fields = object
                .as_object()
                .into_iter()
                .flat_map(|it| it.keys().map(String::as_str));
            let fields = fields.filter(|it| {
                ![
                    "name", "image", "command", "env", "ports", "services", "grants", "fleet",
                ]
                .contains(it)
            });
            parts.extend(
                fields
                    .chain([""])
                    .map(|it| (name.to_owned(), it.to_owned())),
            );
        }
    });
    parts
}

#[test]
fn a_story_shrinks_to_the_steps_and_fields_that_it_fails_by() {
    let mut story = super::generate::story(1);
    let goal =
        r#"weft apply {"spec":{"services":[{"name":"a","pinned":true,"user":"1"},{"name":"b"}]}}"#;
    story.steps.insert(3, goal.to_owned());
    story.steps.insert(7, "sleep 77".to_owned());
    let run = |it: &Story| {
        let has = |text| it.steps.iter().any(|it| it.contains(text));
        (has(r#""name":"a","pinned""#) && has("sleep 77")).then(|| "data: lost".to_owned())
    };
    let (story, _) = shrink(story, "data: gone", run);
    assert_eq!(
        story.steps,
        [
            r#"weft apply {"spec":{"services":[{"name":"a","pinned":true}]}}"#,
            "sleep 77"
        ]
    );
    assert_eq!(story.to_string().parse(), Ok(story));
}
