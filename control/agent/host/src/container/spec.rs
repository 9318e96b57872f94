//! Builds a container's `config.json` (OCI runtime specification 1.0), without I/O.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::{Container, INIT_PATH, Program, seccomp};
use crate::{
    instance::{pod::Pod, sandbox::Sandbox},
    linux::cgroup::Group,
    storage::{account::Account, mounts::Bind},
};

/// The kernel's files that show the host's memory, keys, timing or hardware.
const MASKED: &str = "/proc/acpi /proc/asound /proc/interrupts /proc/kcore /proc/keys /proc/latency_stats \
    /proc/sched_debug /proc/scsi /proc/timer_list /proc/timer_stats /sys/devices/virtual/powercap /sys/firmware";
/// The kernel's files by which root changes the host without any capability.
const READ_ONLY: &str = "/proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger";

/// Destination, type and options of the file systems that every container has.
const FILE_SYSTEMS: [(&str, &str, &str); 6] = [
    ("/proc", "proc", "nosuid,noexec,nodev"),
    ("/dev", "tmpfs", "nosuid,mode=755,size=64m"),
    (
        "/dev/pts",
        "devpts",
        "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5",
    ),
    ("/dev/shm", "tmpfs", "nosuid,noexec,nodev,mode=1777"),
    ("/dev/mqueue", "mqueue", "nosuid,noexec,nodev"),
    ("/sys", "sysfs", "nosuid,noexec,nodev,ro"),
];

pub(super) const CGROUPS: &str = "/sys/fs/cgroup";

/// `available` has a bit for each capability that the host can give.
pub(super) fn config(
    container: &Container,
    program: &Program<'_>,
    sandbox: &Sandbox,
    [image_volumes, volumes, files]: [&[Bind]; 3],
    available: u64,
) -> Value {
    let (devices, options) = (&container.devices, &container.options);
    // One that is asked for by name must fail the start instead of being left out.
    let capabilities = options.capabilities().filter(|(number, name)| {
        available >> number & 1 == 1 || options.added_capabilities.contains(*name)
    });
    let capabilities: Vec<_> = capabilities.map(|it| it.1).collect();
    let mut mounts = Vec::from(
        FILE_SYSTEMS.map(|(path, kind, flags)| match options.privileged {
            true => file_system((path, kind, flags.trim_end_matches(",ro"))),
            false => file_system((path, kind, flags)),
        }),
    );
    // Under cgroup v2 the one group takes the place of the whole hierarchy.
    let is_v2 = |group: &Group| group.paths().0 == Path::new(CGROUPS);
    let mut namespaces = vec!["mount", "pid", "ipc", "uts"];
    if sandbox.groups.iter().any(is_v2) {
        namespaces.push("cgroup");
    } else {
        mounts.push(file_system((
            CGROUPS,
            "tmpfs",
            "nosuid,noexec,nodev,mode=755,ro",
        )));
    }
    let groups = sandbox.groups.iter().map(Group::paths);
    mounts.extend(groups.map(|(root, dir)| bind(dir, root, "ro")));
    let mut added: Vec<(PathBuf, Value)> = Vec::new();
    for mount in &devices.mounts {
        let kind = mount.kind.as_deref().unwrap_or("bind");
        let mut options = mount.options.clone();
        if kind == "bind" && !options.iter().any(|it| it.ends_with("bind")) {
            options.push("rbind".to_owned());
        }
        let value = json!({
            "destination": mount.container_path, "source": mount.host_path, "type": kind, "options": options,
        });
        added.push((mount.container_path.clone(), value));
    }
    let mount = |it: &Bind| {
        let mut mount = bind(&it.from, &it.to, if it.read_only { "ro" } else { "rw" });
        if let Some(flags) = mount["options"]
            .as_array_mut()
            .filter(|_| it.hides_devices && !options.privileged)
        {
            // The second covers the mounts below it, such as /dev below /.
            flags.extend([json!("nodev"), json!("rnodev")]);
        }
        mount
    };
    added.extend(volumes.iter().map(|it| (it.to.clone(), mount(it))));
    // Parents come before their children. Of two mounts at one path the later one is seen.
    added.sort_by(|a, b| a.0.cmp(&b.0));
    // Symbolic links such as /var/run give a path two names, so the order of names alone would let a mount hide another.
    mounts.extend(image_volumes.iter().map(mount));
    mounts.extend(added.into_iter().map(|(_, mount)| mount));
    mounts.extend(files.iter().map(mount));
    let mut hooks = BTreeMap::<_, Vec<_>>::new();
    for hook in &devices.hooks {
        hooks.entry(&hook.hook_name).or_default().push(hook);
    }
    let mut namespaces: Vec<_> = namespaces.iter().map(|it| json!({"type": it})).collect();
    // Its fence stays in the instance's own namespace, by which the driver finds it.
    if options.host_network {
        let path = Pod::named(&sandbox.pods, sandbox.pod.clone()).node_netns();
        namespaces.push(json!({"type": "network", "path": path}));
    }
    let mut linux = json!({"namespaces": namespaces, "devices": devices.device_nodes});
    if !options.privileged {
        linux["seccomp"] = seccomp::profile(&capabilities);
        linux["maskedPaths"] = MASKED.split_whitespace().collect();
        linux["readonlyPaths"] = READ_ONLY.split_whitespace().collect();
    }
    for (name, value) in options
        .sysctls
        .iter()
        .filter(|it| !it.0.starts_with("net."))
    {
        linux["sysctl"][name] = json!(value);
    }
    json!({
        "ociVersion": "1.0.2",
        "root": {"path": container.bundle.dir.join("rootfs"), "readonly": container.is_read_only},
        "hostname": sandbox.host,
        "process": process(container, program, sandbox.account.as_ref(), &capabilities),
        "mounts": mounts,
        "hooks": hooks,
        "linux": linux,
    })
}

fn process(
    container: &Container,
    program: &Program<'_>,
    account: Option<&Account>,
    capabilities: &[&str],
) -> Value {
    let mut env = program.env.clone();
    let of_devices = container.devices.env.iter();
    let of_devices = of_devices.filter_map(|it| it.split_once('='));
    env.extend(of_devices.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let env: Vec<_> = env
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let (uid, gid) = account.map_or((0, 0), |it| (it.owner().uid, it.owner().gid));
    let groups = account.map(Account::groups).unwrap_or_default();
    let groups = [groups, &container.devices.additional_gids].concat();
    let capabilities: Vec<_> = capabilities.iter().map(|it| format!("CAP_{it}")).collect();
    let limits = container
        .options
        .ulimits
        .iter()
        .map(|(name, (soft, hard))| {
            let kind = format!("RLIMIT_{}", name.to_uppercase());
            json!({"type": kind, "soft": soft.cast_unsigned(), "hard": hard.cast_unsigned()})
        });
    let init = container.options.init.then_some(INIT_PATH).into_iter();
    let args: Vec<_> = init
        .chain(program.command.iter().map(String::as_str))
        .collect();
    let mut process = json!({
        "rlimits": limits.collect::<Value>(),
        "noNewPrivileges": container.options.no_new_privileges,
        "terminal": container.options.tty,
        "args": args,
        "env": env,
        "cwd": program.working_dir.unwrap_or("/"),
        "user": {"uid": uid, "gid": gid, "additionalGids": groups},
        // A user other than root loses them at exec, and regains them only by a setuid program or file capabilities.
        "capabilities": {"bounding": capabilities, "effective": capabilities, "permitted": capabilities},
    });
    if let Some(profile) = &container.apparmor_profile {
        process["apparmorProfile"] = json!(profile);
    }
    process
}

fn file_system((destination, kind, options): (&str, &str, &str)) -> Value {
    let options: Vec<_> = options.split(',').collect();
    json!({"destination": destination, "type": kind, "source": kind, "options": options})
}

fn bind(from: &Path, to: &Path, access: &str) -> Value {
    json!({"destination": to, "type": "bind", "source": from, "options": ["rbind", "rprivate", access]})
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::container::exec::ExecDir;

    #[test]
    fn the_first_process_and_each_command_have_the_apparmor_profile() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = json!({"path": "runc", "kind": "Runc", "version": "1"});
        let image = json!({
            "resolved": {"digest": "", "architectures": []}, "layer_dir": "/", "layers": [],
            "config": {},
        });
        let container: Container = serde_json::from_value(json!({
            "bundle": {"runtime": runtime, "dir": dir.path()}, "image": image, "layer": "/", "image_volumes": [],
            "is_read_only": false, "devices": {}, "apparmor_profile": "weft-default",
        }))
        .unwrap();
        let program = Program {
            command: &[],
            env: &BTreeMap::new(),
            working_dir: None,
            is_check: false,
        };
        let config = json!({"process": process(&container, &program, None, &[])});
        assert_eq!(config["process"]["apparmorProfile"], "weft-default");
        fs::write(container.bundle.config(), config.to_string()).unwrap();
        let (_dir, exec) = ExecDir::create(container.bundle, &Default::default(), None).unwrap();
        let exec: PathBuf = serde_json::from_value(json!(exec)["dir"].take()).unwrap();
        let command = fs::read_to_string(exec.join("process.json")).unwrap();
        assert!(command.contains(r#""apparmorProfile":"weft-default""#));
    }
}
