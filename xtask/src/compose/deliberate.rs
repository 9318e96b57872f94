//! The deliberate differences from Docker. Each rule stands in the table "Differences from Docker" of docs/import.md.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    answers::{Answers, Facts, OR},
    case::{Action, Case, Edit, Service, Step, Storage},
    draw::SHARED_ALIAS,
};

/// `CAP_MKNOD` in a set of capabilities.
const MKNOD: u64 = 1 << 27;

/// Takes out of an answer, Docker's or Weft's, the part that may differ.
type Rule = fn(&Probe<'_>, &str) -> Option<String>;

/// Each with the first cell of its row.
const RULES: [(&str, Rule); 15] = [
    ("The container's own files", own_files),
    ("An edit of a mounted file", edited_file),
    ("A volume that gets further users", further_users),
    ("A server with `restart: \"no\"`", job_or_server),
    ("Writes to the project's folder", written_file),
    ("Anonymous volumes", anonymous_volume),
    ("A new volume or folder", new_volume),
    ("The image's files in a volume", image_files),
    ("The volumes of a service with `user`", user_volume),
    ("`tmpfs`, `/dev/shm`", memory),
    ("Secrets and configs", secret),
    ("Capabilities", mknod),
    ("A name that two projects have", own_name),
    ("An alias that several services have", shared_alias),
    ("Further names", further_name),
];
/// The rows for the flags that Docker gets, and for [`fails_to_update`].
#[cfg(test)]
const OTHER_ROWS: [&str; 2] = ["Services that are not named", "An update that fails"];

/// One probe of one service after one step.
struct Probe<'a> {
    case: &'a Case,
    docker: &'a Answers,
    index: usize,
    id: &'a str,
    service: &'a Service,
    /// The probe's first word, such as `mode`.
    kind: &'a str,
    /// The rest: a path or a name.
    subject: &'a str,
}

/// Docker's and Weft's answer to each probe that differs by no rule.
pub(super) fn unexplained(
    case: &Case,
    docker: &Answers,
    index: usize,
    weft: &Facts,
) -> BTreeMap<String, [String; 2]> {
    let (sides, unknown) = ([&docker.0[index], weft], Service::default());
    let mut found = BTreeMap::new();
    for key in sides.iter().flat_map(|it| it.keys()) {
        let (id, probe) = key.split_once(' ').unwrap_or_default();
        let (kind, subject) = probe.split_once(' ').unwrap_or((probe, ""));
        let service = case.steps[index].services().find(|it| it.0 == id);
        let probe = Probe {
            case,
            docker,
            index,
            id,
            service: service.map_or(&unknown, |it| it.1),
            kind,
            subject,
        };
        let answers = sides.map(|it| it.get(key).cloned().unwrap_or_default());
        if probe.essence(&answers[0]) != probe.essence(&answers[1]) {
            found.insert(key.clone(), answers);
        }
    }
    found
}

/// True if a step replaces a service by a version that never becomes healthy, or fails. The comparison ends before it.
pub(super) fn fails_to_update(step: &Step) -> bool {
    let services = step.project().services.iter();
    let mut failing = services.filter(|(_, it)| it.is_sick || it.ends.is_some_and(|code| code > 0));
    failing.any(|(name, service)| match &step.action {
        Action::Restart(restarted) => restarted == name && service.is_sick,
        Action::Up(Some(Edit::Variable(edited))) => edited == name,
        Action::Up(Some(Edit::File(file))) => {
            service.shows(file) || (file == "app.env" && service.has("env_file"))
        }
        Action::Up(Some(Edit::RenameVolume)) => {
            service.places.values().any(|it| *it == Storage::Named)
        }
        _ => false,
    })
}

fn own_files(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let replaced = probe.last_step(|index, action| match action {
        Action::Restart(service) => probe.is_of(service),
        Action::Up(_) => index > 0 && probe.docker_answer(index - 1, "running").is_empty(),
        _ => false,
    })?;
    (probe.storage() == Some(&Storage::Layer)).then(|| without_marks_before(replaced, answer))
}

fn edited_file(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let replaced = probe.last_step(|_, action| matches!(action, Action::Up(Some(Edit::File(file))) if probe.service.shows(file)))?;
    probe.replaced_at(replaced, answer)
}

fn further_users(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let places = || probe.service.places.values();
    let replaced = probe.last_step(|index, action| match action {
        Action::Up(Some(Edit::Scale(service))) => {
            probe.is_of(service)
                && places().any(|it| matches!(it, Storage::Named | Storage::Bind(_)))
        }
        Action::Up(Some(Edit::Add(_) | Edit::Profile)) => {
            let started = probe.case.steps[index].services().filter(|(id, _)| {
                let in_docker =
                    |index: usize, kind| probe.docker.0[index].get(&format!("{id} {kind}"));
                id != probe.id
                    && in_docker(index, "starts").is_some()
                    && in_docker(index - 1, "running").is_none()
            });
            let mut paths = started.flat_map(|it| it.1.places.values());
            paths.any(|it| matches!(it, Storage::Bind(_)) && places().any(|own| own == it))
        }
        _ => false,
    })?;
    probe.replaced_at(replaced, answer)
}

fn job_or_server(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let is_served = ["ports", "expose", "healthcheck"].map(|it| probe.service.has(it));
    if probe.service.fields["restart"] != "no" || is_served.contains(&true) {
        return None;
    }
    let replaced = probe.last_step(|index, action| {
        let is_edit = matches!(
            action,
            Action::Up(Some(Edit::Add(_) | Edit::Remove(_) | Edit::Profile))
        );
        let is_needed = |step: &Step| {
            let mut needs = step
                .project()
                .services
                .values()
                .flat_map(Service::dependencies);
            needs.any(|it| probe.is_of(it.0))
        };
        is_edit && probe.case.steps[index - 1..=index].iter().any(is_needed)
    })?;
    probe.replaced_at(replaced, answer)
}

/// The user can then write where Docker's cannot.
fn user_volume(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let storage = probe.storage()?;
    let is_shared = match storage {
        Storage::Anonymous => false,
        Storage::Named | Storage::Bind(_) => true,
        _ => return None,
    };
    let steps = probe.case.steps[..=probe.index].iter();
    let users = Vec::from_iter(steps.flat_map(Step::services).filter(|(id, service)| {
        let mounts =
            id == probe.id || (is_shared && service.places.values().any(|it| it == storage));
        mounts && service.has("user")
    }));
    users.first()?;
    let in_docker = probe.docker_answer(probe.index, &format!("{} {}", probe.kind, probe.subject));
    let mode = probe.docker_answer(probe.index, &format!("mode {}", probe.subject));
    let is_private = mode.starts_with("file 600 ");
    let is_further =
        |word: &str| !in_docker.contains(word) && users.iter().any(|(id, _)| is_mark_of(id, word));
    let words = answer.split(' ').filter(|it| !is_further(it));
    Some(match probe.kind {
        "mode" => without_owner(answer),
        "entries" => Vec::from_iter(words.map(entry_without_owner)).join(" "),
        // Under Docker it cannot read another's private file.
        _ if is_private && in_docker.is_empty() => String::new(),
        _ => Vec::from_iter(words).join(" "),
    })
}

fn written_file(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let edited = probe.last_step(|_, action| match (action, probe.storage()) {
        (Action::Up(Some(Edit::File(file))), Some(Storage::Bind(path))) => file == path,
        _ => false,
    })?;
    let is_mark = |word: &str| step_of(word).is_some_and(|it| it < edited) || word.contains("job-");
    let is_written = answer.split(' ').any(is_mark);
    is_written.then(|| only(answer, |word| !word.starts_with("edit")))
}

fn anonymous_volume(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let down = probe.last_step(|_, action| *action == Action::Down)?;
    (probe.storage() == Some(&Storage::Anonymous)).then(|| without_marks_before(down, answer))
}

/// Such a folder is root's under Docker, so the other user's marks are missing there. Under Weft, those of a root
/// without capabilities are.
fn new_volume(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let storage = probe.storage()?;
    let is_shared = match storage {
        Storage::Anonymous => false,
        Storage::Named | Storage::Host => true,
        Storage::Bind(path) if path == "new" => true,
        _ => return None,
    };
    let steps = probe.case.steps[..=probe.index].iter();
    let mut users = Vec::from_iter(steps.flat_map(Step::services).filter(|(id, service)| {
        id == probe.id || (is_shared && service.places.values().any(|it| it == storage))
    }));
    users.retain(|(_, it)| obeys_modes(it));
    let mode = probe.docker_answer(probe.index, &format!("mode {}", probe.subject));
    if users.iter().all(|it| it.1.is_root()) || mode != "directory 755 0:0" {
        return None;
    }
    let is_theirs = |word: &str| users.iter().any(|(id, _)| is_mark_of(id, word));
    Some(match probe.kind {
        "mode" => without_owner(answer),
        _ => only(answer, |word| !is_theirs(word)),
    })
}

/// The image's folder has `notes.txt`, and an owner who may write to it.
fn image_files(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let steps = probe.case.steps[..=probe.index].iter();
    let mut sharing = Vec::from_iter(steps.flat_map(Step::services));
    sharing.retain(|(_, it)| it.places.values().any(|it| *it == Storage::Named));
    let fills = |it: &Service| it.places.get("/seeded") == Some(&Storage::Named);
    let is_open = sharing.iter().any(|(_, it)| match fills(it) {
        true => it.fields["volumes"][0]["volume"]["nocopy"] == true,
        false => it.ends.is_some(),
    });
    if probe.storage() != Some(&Storage::Named) || !is_open || !sharing.iter().any(|it| fills(it.1))
    {
        return None;
    }
    let is_guests = |word: &str| {
        sharing
            .iter()
            .any(|(id, it)| obeys_modes(it) && is_mark_of(id, word))
    };
    Some(match probe.kind {
        "mode" => without_owner(answer),
        _ => only(answer, |word| {
            word != "image" && !word.starts_with("./notes.txt") && !is_guests(word)
        }),
    })
}

fn memory(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let mode = probe.docker_answer(probe.index, &format!("mode {}", probe.subject));
    match (probe.kind, probe.subject) {
        ("size", "/dev/shm") => Some(String::new()),
        (_, "/dev/shm" | "/etc/hosts") => None,
        ("exec", _) => Some(String::new()),
        _ if probe.storage() != Some(&Storage::Memory) => None,
        // Docker takes the mode from the mount point if that exists, as it does from the second start on.
        _ if !mode.starts_with("directory 755 ") && mode != "directory 1777 1000:0" => None,
        ("mode", _) => Some(only(answer, |word| word.parse::<u16>().is_err())),
        ("entries" | "words", _) => {
            (!probe.service.is_root() || !mode.ends_with(" 0:0")).then(String::new)
        }
        _ => None,
    }
}

fn secret(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let mut places = probe.service.places.values();
    let has_inline = places.any(|it| matches!(it, Storage::Secret(None) | Storage::Config(None)));
    match (probe.kind, probe.storage()?) {
        ("mode", Storage::Secret(_)) => Some(String::new()),
        ("mode", Storage::Config(_)) if !probe.service.is_root() => Some(without_owner(answer)),
        ("words", Storage::Secret(_) | Storage::Config(_)) if has_inline => {
            // The secret `shell` ends without a newline, so the first mark sticks to it.
            let words = answer.replace("shellw", "shell w");
            Some(only(&words, |word| step_of(word).is_none()))
        }
        _ => None,
    }
}

fn mknod(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let set = u64::from_str_radix(answer, 16).ok()?;
    (probe.kind.starts_with("Cap")).then(|| format!("{:016x}", set & !MKNOD))
}

fn own_name(probe: &Probe<'_>, answer: &str) -> Option<String> {
    let (project, _) = probe.id.split_once('/')?;
    let own = format!("/{project}/");
    let in_docker = probe.docker_answer(probe.index, &format!("dns {}", probe.subject));
    let name = probe.subject.trim_end_matches('.');
    let mut services = probe.case.steps[probe.index].services();
    let is_own = services
        .any(|(id, it)| format!("/{id}").starts_with(&own) && it.names.iter().any(|it| it == name));
    if !is_own || in_docker.split_whitespace().all(|it| it.starts_with(&own)) {
        return None;
    }
    Some(match in_docker.contains(&own) && probe.kind == "dns" {
        true => only(answer, |it| it.starts_with(&own)),
        false => String::new(),
    })
}

fn shared_alias(probe: &Probe<'_>, answer: &str) -> Option<String> {
    if probe.subject != SHARED_ALIAS {
        return None;
    }
    let (project, _) = probe.id.split_once('/')?;
    let own = probe.service.fields["networks"].as_object();
    let own = own.map_or(vec!["default"], |it| {
        it.keys().map(String::as_str).collect()
    });
    let (mut networks, mut has_exited) = (BTreeSet::new(), false);
    for (id, service) in probe.case.steps[probe.index].services() {
        for network in &own {
            let is_shared = *network == "edge" || id.starts_with(&format!("{project}/"));
            if is_shared && service.fields["networks"][network]["aliases"][0] == SHARED_ALIAS {
                networks.insert(network);
                has_exited |= !probe.docker.0[probe.index].contains_key(&format!("{id} running"));
            }
        }
    }
    let in_docker = probe.docker_answer(probe.index, &format!("dns {SHARED_ALIAS}"));
    match probe.kind {
        "call" => has_exited.then(String::new),
        "dns" => (networks.len() > 1).then(|| only(answer, |it| in_docker.contains(it))),
        _ => None,
    }
}

/// A name that Docker does not know may lead to a service that the caller reaches anyway.
fn further_name(probe: &Probe<'_>, _: &str) -> Option<String> {
    let in_docker = |name: &str| probe.docker_answer(probe.index, &format!("dns {name}"));
    let is_numbered = probe.subject.ends_with("-1");
    if !matches!(probe.kind, "call" | "dns") || !in_docker(probe.subject).is_empty() {
        return None;
    }
    let mut services = probe.case.steps[probe.index].services();
    let is_further = services.any(|(id, service)| match is_numbered {
        true => {
            service.has("container_name")
                && probe.subject == format!("{}-1", id.replace('/', "-"))
                && in_docker(&service.names[0]).contains(&id)
        }
        false => probe.subject == "linked" && !probe.service.has("links"),
    });
    is_further.then(String::new)
}

impl Probe<'_> {
    /// The replicas' answers after all rules.
    fn essence(&self, answers: &str) -> BTreeSet<String> {
        let apply = |answer: String, (_, rule): &(_, Rule)| rule(self, &answer).unwrap_or(answer);
        let answers = answers.split(OR).map(str::to_owned);
        answers.map(|it| RULES.iter().fold(it, apply)).collect()
    }

    /// True if the service has this name in its project.
    fn is_of(&self, service: &str) -> bool {
        self.id.split_once('/').is_some_and(|it| it.1 == service)
    }

    /// Takes out of an answer the traces of a step that has made a new container only under Weft.
    fn replaced_at(&self, step: usize, answer: &str) -> Option<String> {
        match (self.kind, self.storage()) {
            ("starts", _) if step == self.index => Some(String::new()),
            // Its traces are in /dev/shm, and a restart after a crash runs no hook.
            ("post_start", _) if self.docker_answer(self.index, "post_start").is_empty() => {
                Some(String::new())
            }
            (_, Some(Storage::Layer | Storage::Memory)) => Some(without_marks_before(step, answer)),
            _ => None,
        }
    }

    fn storage(&self) -> Option<&Storage> {
        match self.subject {
            "/etc/hosts" => Some(&Storage::Memory),
            path => self.service.places.get(path),
        }
    }

    fn docker_answer(&self, index: usize, probe: &str) -> &str {
        let answer = self.docker.0[index].get(&format!("{} {probe}", self.id));
        answer.map_or("", String::as_str)
    }

    /// The latest step so far that acts on the service's project, and that `is_wanted`.
    fn last_step(&self, is_wanted: impl Fn(usize, &Action) -> bool) -> Option<usize> {
        (0..=self.index).rfind(|index| {
            let step = &self.case.steps[*index];
            self.id.starts_with(&step.project().id("")) && is_wanted(*index, &step.action)
        })
    }
}

/// True unless the service may write to any folder, as root does with its capabilities.
fn obeys_modes(service: &Service) -> bool {
    !service.is_root() || service.fields["cap_drop"][0] == "ALL"
}

/// The step that has written a mark such as `w3-p1-web`.
fn step_of(word: &str) -> Option<usize> {
    let mark = word.trim_start_matches("./").strip_prefix('w')?;
    mark.split_once('-')?.0.parse().ok()
}

fn is_mark_of(id: &str, word: &str) -> bool {
    let (mark, service) = (
        word.split(':').next().unwrap_or(word),
        id.rsplit('/').next().unwrap_or(id),
    );
    mark.ends_with(&id.replace('/', "-")) || mark.ends_with(&format!("job-{service}"))
}

fn without_owner(mode: &str) -> String {
    only(mode, |word| !word.contains(':'))
}

/// `PATH:MODE` of `PATH:MODE:UID:GID`.
fn entry_without_owner(entry: &str) -> &str {
    entry.rsplitn(3, ':').last().unwrap_or(entry)
}

fn without_marks_before(index: usize, answer: &str) -> String {
    only(answer, |word| step_of(word).is_none_or(|it| it > index))
}

fn only(answer: &str, keeps: impl Fn(&str) -> bool) -> String {
    Vec::from_iter(answer.split(' ').filter(|it| keeps(it))).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_deliberate_difference_stands_in_the_manual() {
        let page = include_str!("../../../docs/import.md");
        let (_, section) = page.split_once("# Differences from Docker\n").unwrap();
        let table = section.split("\n#").next().unwrap();
        for row in RULES.map(|it| it.0).into_iter().chain(OTHER_ROWS) {
            assert!(table.contains(&format!("\n| {row} |")), "{row}");
        }
    }
}
