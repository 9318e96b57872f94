//! A Compose service's program, hooks, resources and health check.

use control_model::goal::{
    Cpu,
    options::Hook,
    runtime::{Probe, ProbeCheck},
    time,
};

use super::options::pairs;
use crate::{
    field::Field,
    number,
    service::{ServiceDraft, normal_path},
};

pub(super) fn read(service: &mut ServiceDraft<'_>) {
    let source = service.source;
    let options = &mut service.options;
    options.tty = source.get("tty").is_true();
    options.stdin = source.get("stdin_open").is_true();
    options.init = source.get("init").is_true();
    options.post_start = source
        .get("post_start")
        .items()
        .into_iter()
        .map(hook)
        .collect();
    options.pre_stop = source
        .get("pre_stop")
        .items()
        .into_iter()
        .map(hook)
        .collect();
    program(service);
    resources(service);
    healthcheck(service);
    let runtime = &mut service.goal.runtime;
    runtime.user = source.get("user").word().map(str::to_owned);
    runtime.working_dir = source.get("working_dir").word().map(normal_path);
    runtime.read_only_root = source.get("read_only").is_true();
    runtime.arch.extend(source.get("platform").read(
        "a platform of Linux: write it as in linux/arm64",
        |text| {
            text.strip_prefix("linux/")?
                .split('/')
                .next()
                .map(str::to_owned)
        },
    ));
    service.set_stop_signal(source.get("stop_signal"));
    let grace = source.get("stop_grace_period");
    service.set_grace(grace, seconds(grace));
}

fn program(service: &mut ServiceDraft<'_>) {
    let (source, goal) = (service.source, &mut service.goal);
    let (entrypoint, command) = (source.get("entrypoint"), source.get("command"));
    (goal.command, goal.runtime.args) = (words(entrypoint), words(command));
    if entrypoint.is_set() && goal.command.iter().all(String::is_empty) {
        goal.command = std::mem::take(&mut goal.runtime.args);
    }
    if goal.command.is_empty() && goal.runtime.args.is_empty() && entrypoint.or(command).is_set() {
        entrypoint
            .or(command)
            .dropped("the image's entrypoint cannot be cleared: name the program in entrypoint");
    }
}

fn hook(field: Field<'_>) -> Hook {
    let privileged = field.get("privileged");
    if privileged.is_true() {
        privileged.changed(
            "the hook has only the container's capabilities: add those that it needs to cap_add",
        );
    }
    let env = pairs(field.get("environment"), &['=']).into_iter();
    Hook {
        command: words(field.require("command")),
        user: field.get("user").word().map(str::to_owned),
        working_dir: field.get("working_dir").word().map(normal_path),
        env: env
            .map(|(_, name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
    }
}

/// A list, or a string that is split as a shell would, without expansion.
fn words(field: Field<'_>) -> Vec<String> {
    if field.peek().is_none() {
        return field.texts();
    }
    split(field.text().unwrap_or_default()).unwrap_or_else(|| {
        field.refuse("a quote is not closed: close it, or write a list");
        Vec::new()
    })
}

fn split(text: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            (_, Some(open)) if c == open => quote = None,
            ('\\', None | Some('"')) => word.get_or_insert_default().push(chars.next()?),
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

fn resources(service: &mut ServiceDraft<'_>) {
    let (source, goal) = (service.source, &mut service.goal);
    let deploy = source.get("deploy");
    deploy.accept_defaults(&[("mode", "replicated"), ("endpoint_mode", "vip")]);
    goal.replicas = deploy
        .get("replicas")
        .or(source.get("scale"))
        .count()
        .unwrap_or(1);
    let (limits, reserved) = (
        deploy.at("resources.limits"),
        deploy.at("resources.reservations"),
    );
    let cpu = |field: Field<'_>| {
        let cpus = field.read("a number of CPUs: write it as in 0.5", number::decimal);
        Cpu::milli(number::ceil(cpus.unwrap_or(0.0) * 1e3))
    };
    goal.requests.cpu = cpu(reserved.get("cpus"));
    goal.runtime.limits.cpu = cpu(limits.get("cpus").or(source.get("cpus")));
    for device in reserved.get("devices").items() {
        if !device
            .get("capabilities")
            .texts()
            .iter()
            .any(|it| it == "gpu")
        {
            device.breaks("only GPUs can be reserved: name another device by its path, in the service's devices");
            continue;
        }
        device.accept_defaults(&[("driver", "nvidia")]);
        let count = device.get("count").word().and_then(number::whole);
        if count.is_none() {
            device.changed("the container gets one GPU: write count for more");
        }
        goal.requests.gpus = goal.requests.gpus.saturating_add(count.unwrap_or(1));
    }
    let bytes = |field: Field<'_>| field.read("a size: write it as in 512m", number::docker_bytes);
    service.set_memory(
        bytes(reserved.get("memory").or(source.get("mem_reservation"))),
        bytes(limits.get("memory").or(source.get("mem_limit"))),
    );
}

fn healthcheck(service: &mut ServiceDraft<'_>) {
    let check = service.source.get("healthcheck");
    let test = check.get("test");
    let words = match test.peek() {
        Some(_) => vec![
            "CMD-SHELL".to_owned(),
            test.text().unwrap_or_default().to_owned(),
        ],
        None => test.texts(),
    };
    let command = match words.split_first().map(|(form, rest)| (&**form, rest)) {
        _ if check.get("disable").is_true() => return check.accept(),
        Some(("NONE", _)) => return check.accept(),
        Some(("CMD", rest)) => rest.to_vec(),
        Some(("CMD-SHELL", rest)) => [&["/bin/sh".to_owned(), "-c".to_owned()], rest].concat(),
        Some(_) => return test.refuse("begin the list with CMD, CMD-SHELL or NONE"),
        None if !check.is_set() => return,
        None => {
            service.options.image_healthcheck = true;
            if check.entries().iter().all(|it| it.0 == "disable") {
                return;
            }
            return check.dropped(
                "the image's HEALTHCHECK runs with its own times: add test to set others",
            );
        }
    };
    // Docker's defaults, which also stand for 0.
    let time = |key| seconds(check.get(key)).filter(|it| *it > 0).unwrap_or(30);
    let (period_s, timeout_s) = (time("interval"), time("timeout"));
    let failure_threshold = check
        .get("retries")
        .count()
        .filter(|it| *it > 0)
        .unwrap_or(3);
    let start_s = seconds(check.get("start_period")).unwrap_or(0);
    service.allow_startup(start_s.saturating_add(period_s.saturating_mul(failure_threshold)));
    check.info(
        "is the readiness probe: an instance that fails it gets calls only while none passes",
    );
    service.goal.runtime.readiness = Some(Probe {
        check: ProbeCheck::Exec { command },
        initial_delay_s: 0,
        period_s,
        timeout_s,
        failure_threshold,
        success_threshold: 1,
    });
}

fn seconds(field: Field<'_>) -> Option<u32> {
    let ms = field.read("a time: write it as in 10s or 1m30s", |text| match text {
        "0" => Some(0),
        _ => u32::try_from(time::duration(text).ok()?.as_millis()).ok(),
    })?;
    if !ms.is_multiple_of(1_000) {
        field.changed("is rounded up to whole seconds");
    }
    Some(ms.div_ceil(1_000))
}
