//! Draws a case from a seed. Docker can run all that is drawn, and its answers do not depend on timing.
//!
//! Names that an engine keeps for all projects begin with `pSEED`, so that cases run side by side.

mod fields;
mod mounts;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use weft_rig::random::Random;

use super::case::{Action, Case, Edit, Layout, Project, Service, Step};

/// An alias that several services may have.
pub(super) const SHARED_ALIAS: &str = "pool";

/// A service while it is drawn.
struct Draft<'a> {
    dice: &'a mut Random,
    seed: u64,
    project: &'a mut Project,
    name: &'a str,
    service: Service,
}

pub(super) fn case(seed: u64) -> Case {
    let dice = &mut Random::new(seed);
    let layouts = [Layout::Override, Layout::Flag, Layout::Variable];
    let layout = dice.maybe(40, &layouts).unwrap_or(Layout::Plain);
    let has_neighbour = dice.percent(25);
    let mut names = vec!["db", "api", "my_task", "web"];
    for _ in 0..dice.choose(&[0, 1, 1, 2, 2]) {
        names.remove(dice.index(names.len() - 1));
    }
    let mut projects = vec![project(dice, format!("p{seed}"), layout)];
    let is_joined = has_neighbour && dice.percent(75);
    if has_neighbour {
        projects.push(project(dice, format!("p{seed}n"), layout));
    }
    for (index, project) in projects.iter_mut().enumerate() {
        if is_joined {
            let network = json!({ "external": true, "name": format!("p{seed}-edge") });
            project.top["networks"]["edge"] = network;
        }
        if index > 0 {
            names = dice.choose(&[vec!["proxy"], vec!["proxy"], vec!["db", "proxy"]]);
        }
        for name in &names {
            add_service(dice, seed, project, name);
        }
    }
    Case {
        seed,
        steps: steps(dice, seed, projects),
    }
}

fn project(dice: &mut Random, name: String, layout: Layout) -> Project {
    let (folder, top) = match dice.index(8) {
        0 => (format!("{name}-folder"), json!({ "name": name })),
        1 => (name.to_uppercase(), json!({})),
        _ => (name.clone(), json!({})),
    };
    Project {
        name,
        folder,
        layout,
        has_profile: dice.percent(70),
        services: BTreeMap::new(),
        top,
        files: BTreeMap::new(),
    }
}

fn add_service(dice: &mut Random, seed: u64, project: &mut Project, name: &str) {
    // Each project has a server that is always there, to look at the rest.
    let is_optional = !matches!(name, "web" | "proxy");
    let percent = if name == "my_task" { 75 } else { 10 };
    let service = Service {
        fields: json!({ "environment": { "ID": project.id(name) } }),
        ends: dice.maybe(percent, &[0, 0, 1]).filter(|_| is_optional),
        names: vec![name.to_owned()],
        ..Service::default()
    };
    let mut draft = Draft {
        dice,
        seed,
        project,
        name,
        service,
    };
    if is_optional {
        draft.maybe(12, "profiles", &[json!(["extra"])]);
    }
    draft.process();
    draft.environment();
    draft.privileges();
    draft.limits();
    draft.life();
    draft.networks();
    draft.dependencies();
    draft.mounts();
    let service = draft.service;
    project.services.insert(name.to_owned(), service);
}

fn steps(dice: &mut Random, seed: u64, mut projects: Vec<Project>) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut push = |action, target, projects: &[Project]| {
        steps.push(Step {
            action,
            target,
            projects: projects.to_vec(),
        });
    };
    for target in 0..projects.len() {
        push(Action::Up(None), target, &projects);
    }
    push(Action::Write, 0, &projects);
    let mut kinds = vec!["crash", "edit", "restart", "edit", "crash", "up"];
    for number in 0..3 {
        let project = &mut projects[0];
        let services = project.services.iter();
        let active = services.filter(|(_, it)| project.has_profile || !it.has("profiles"));
        let active: Vec<_> = active.map(|(name, _)| name.clone()).collect();
        let mut servers = active.clone();
        servers.retain(|it| project.services[it].ends.is_none());
        let action = match kinds.remove(dice.index(kinds.len())) {
            "crash" => Action::Crash(dice.choose(&servers), dice.choose(&[0, 1, 1])),
            "restart" => Action::Restart(dice.choose(&active)),
            "edit" => Action::Up(Some(edit(dice, seed, project, &active, number))),
            _ => Action::Up(None),
        };
        push(action, 0, &projects);
        if dice.percent(25) {
            push(Action::Write, 0, &projects);
        }
    }
    push(Action::Down, 0, &projects);
    push(Action::Up(None), 0, &projects);
    steps
}

fn edit(
    dice: &mut Random,
    seed: u64,
    project: &mut Project,
    active: &[String],
    number: u8,
) -> Edit {
    let name = dice.choose(active);
    let service = &project.services[&name];
    let mut edits = vec![Edit::Variable(name.clone()); 2];
    let files = project.files.keys();
    let texts = files.filter(|it| mounts::EDITED.contains(&it.as_str()));
    edits.extend(texts.cloned().map(Edit::File));
    if service.can_scale() && !service.has("deploy") {
        edits.push(Edit::Scale(name.clone()));
    }
    if !project.services.contains_key("cron") {
        edits.push(Edit::Add("cron".to_owned()));
    }
    let mut others = project.services.values();
    if name != "web" && others.all(|it| it.dependencies().iter().all(|it| it.0 != name)) {
        edits.push(Edit::Remove(name.clone()));
    }
    if project.top["volumes"]["data"].get("name").is_some() {
        edits.push(Edit::RenameVolume);
    }
    if project.services.values().any(|it| it.has("profiles")) {
        edits.extend([Edit::Profile, Edit::Profile]);
    }
    let edit = dice.choose(&edits);
    let mark = format!("edit{number}");
    match &edit {
        Edit::Variable(name) => project.fields(name)["environment"]["EDITED"] = json!(mark),
        Edit::File(path) => {
            let content = (project.files.get_mut(path)).and_then(|it| it.content.as_mut());
            *content.expect("only files are edited") += &format!("{mark}=yes\n");
        }
        Edit::Scale(name) => {
            let scale = &mut project.fields(name)["scale"];
            *scale = json!(if *scale == 2 { 1 } else { 2 });
        }
        Edit::Add(name) => add_service(dice, seed, project, name),
        Edit::Remove(name) => drop(project.services.remove(name)),
        Edit::RenameVolume => {
            project.top["volumes"]["data"]["name"] = json!(format!("p{seed}-{mark}"));
        }
        Edit::Profile => project.has_profile ^= true,
    }
    edit
}

impl Project {
    fn fields(&mut self, service: &str) -> &mut Value {
        let service = self.services.get_mut(service);
        &mut service.expect("it was drawn from the project").fields
    }
}

impl Service {
    pub(super) fn has(&self, field: &str) -> bool {
        self.fields.get(field).is_some()
    }

    fn can_scale(&self) -> bool {
        self.ends.is_none() && !self.has("container_name") && !self.has("ports")
    }
}

impl Draft<'_> {
    fn set(&mut self, field: &str, value: Value) {
        self.service.fields[field] = value;
    }

    /// Sets a field to one of `values` in `percent` of the calls, and returns whether it has.
    fn maybe(&mut self, percent: usize, field: &str, values: &[Value]) -> bool {
        let value = self.dice.maybe(percent, values);
        value.map(|it| self.set(field, it)).is_some()
    }

    fn append(&mut self, field: &str, value: Value) {
        match &mut self.service.fields[field] {
            Value::Array(values) => values.push(value),
            unset => *unset = json!([value]),
        }
    }

    fn probe(&mut self, line: &str) {
        self.service.probes.push(line.to_owned());
    }
}
