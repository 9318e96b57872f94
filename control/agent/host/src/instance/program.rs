//! Chooses between a program of the host and the image's, and combines an image's settings with the goal file's.

use std::{
    env,
    path::{Path, PathBuf},
};

use control_model::{assignment::Run, goal::runtime::ProgramSource, name::InstanceId};
use nix::sys::signal::Signal;
use weft_image::Config;

use crate::{
    oci::is_executable,
    storage::{private_dirs::WORKING_DIR, volumes::VolumeStore},
};

/// The real-time signals, as glibc numbers them.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;

/// True if the instance runs in its image on this machine.
pub(crate) fn is_container(volumes: &VolumeStore, id: &InstanceId, run: &Run) -> bool {
    match run.program_source() {
        ProgramSource::Host => false,
        ProgramSource::Image => true,
        ProgramSource::HostOrImage => !host_paths(run)
            .iter()
            .any(|path| is_provided(volumes, id, run, path)),
    }
}

/// The paths at which a process would look for the command's program.
fn host_paths(run: &Run) -> Vec<PathBuf> {
    let program = run.command.first().map_or("", String::as_str);
    let dir = Path::new(run.runtime.working_dir.as_deref().unwrap_or(WORKING_DIR));
    let path = run.env.get("PATH").cloned();
    search_paths(program, dir, path.or_else(|| env::var("PATH").ok()))
}

/// The paths at which a process in `dir` with this `PATH` would look for `program`.
pub(crate) fn search_paths(program: &str, dir: &Path, path: Option<String>) -> Vec<PathBuf> {
    if program.contains('/') {
        return vec![dir.join(program)];
    }
    // execvp(3) has this default.
    let path = path.unwrap_or_else(|| "/bin:/usr/bin".to_owned());
    env::split_paths(&path)
        .map(|it| dir.join(it).join(program))
        .collect()
}

/// True if a process would find a program at `path`: among its files, in a volume, or on the host. A program that
/// an image has put into a volume does not count, or the next instance would run it outside the container.
fn is_provided(volumes: &VolumeStore, id: &InstanceId, run: &Run, path: &Path) -> bool {
    let runtime = &run.runtime;
    let in_volumes = runtime.volumes.iter().filter_map(|volume| {
        let below = path.strip_prefix(&volume.mount_path).ok()?;
        let source = volumes.source((id, run), volume).join(below);
        Some((
            below.iter().count(),
            source,
            volumes.is_of_image((id, run), volume),
        ))
    });
    let innermost = in_volumes.min();
    runtime
        .files
        .iter()
        .any(|file| Path::new(&file.path) == path)
        || match innermost {
            Some((_, source, is_of_image)) => !is_of_image && is_executable(&source),
            None => is_executable(path),
        }
}

/// The program and its arguments. `command` replaces an image's entrypoint and arguments; `args` only the latter.
pub(crate) fn command_line(run: &Run, image: Option<&Config>) -> Vec<String> {
    let args = &run.runtime.args[..];
    // `ENTRYPOINT [""]` removes the entrypoint of the base image.
    let entrypoint = image.map(|it| &it.entrypoint[..]).filter(|it| *it != [""]);
    let entrypoint = entrypoint.unwrap_or_default();
    match image.filter(|_| run.command.is_empty()) {
        Some(image) if args.is_empty() => [entrypoint, &image.cmd].concat(),
        Some(_) => [entrypoint, args].concat(),
        None => [&run.command[..], args].concat(),
    }
}

/// The stop signal's name: the goal file's, else the image's, else SIGTERM.
pub(crate) fn stop_signal(run: &Run, image: Option<&Config>) -> String {
    let of_image = image.map(|it| it.stop_signal.as_str());
    let name = run.runtime.stop_signal.map(|it| it.name()).or(of_image);
    name.filter(|it| !it.is_empty())
        .unwrap_or("SIGTERM")
        .to_owned()
}

/// Parses a signal as images name it: `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
pub(crate) fn signal_number(name: &str) -> Option<i32> {
    let name = name.to_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let offset = |base: i32, rest: &str| match rest {
        "" => Some(base),
        _ => base.checked_add(rest.parse().ok()?),
    };
    let number = if let Some(rest) = name.strip_prefix("RTMIN") {
        offset(SIGRTMIN, rest)?
    } else if let Some(rest) = name.strip_prefix("RTMAX") {
        offset(SIGRTMAX, rest)?
    } else {
        let named = || Some(format!("SIG{name}").parse::<Signal>().ok()? as i32);
        name.parse().ok().or_else(named)?
    };
    (1..=SIGRTMAX).contains(&number).then_some(number)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn args_keep_the_entrypoint_and_a_command_replaces_it() {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        let image = Config {
            entrypoint: words("entry"),
            cmd: words("default"),
            ..Config::default()
        };
        let reset = Config {
            entrypoint: vec![String::new()],
            ..image.clone()
        };
        for (command, args, image, want) in [
            ("", "", Some(&reset), "default"),
            ("", "", Some(&image), "entry default"),
            ("", "-v", Some(&image), "entry -v"),
            ("sh", "", Some(&image), "sh"),
            ("sh", "-v", Some(&image), "sh -v"),
            ("sh -e", "-v", None, "sh -e -v"),
        ] {
            let mut run = Run::default();
            (run.command, run.runtime.args) = (words(command), words(args));
            assert_eq!(command_line(&run, image).join(" "), want);
        }
    }

    #[test]
    fn a_signal_is_read_in_each_spelling_of_images() {
        for (name, number) in [
            ("SIGQUIT", Some(3)),
            ("int", Some(2)),
            ("9", Some(9)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX-1", Some(63)),
            ("RTMAX+2147483647", None),
            ("0", None),
            ("SIGNOPE", None),
        ] {
            assert_eq!(signal_number(name), number, "{name}");
        }
    }
}
