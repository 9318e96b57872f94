//! Starts an instance's process. A single-writer instance, a job or a container runs under a fence (`fence.rs`), which
//! the rest of the driver treats as the instance's process.

use std::{
    fs::File,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Child,
};

use control_model::goal::{Runtime, Writers, external::TARGETS_FILE, runtime::ConfigFile};
use nix::sched::{CloneFlags, unshare};
use weft_image::Image;

use super::{
    environment::{container_environment, environment, secret_variables},
    fence::FenceOrder,
    launch::{Launch, helper_command, send_order},
};
use crate::{
    backup::{host_network, restic},
    container::{
        Container, INIT, devices, dns, image_volumes,
        rootfs::{ImageView, has_layer, prepare_layer},
    },
    error::{SpawnError, failed_to},
    instance::{
        job::Job,
        pod::{ContainerRecord, Pod, PodRecord, TARGETS, host_name},
        program::{command_line, stop_signal},
        sandbox::Sandbox,
    },
    linux::{
        cgroup::Group,
        netns::on_thread,
        process::{Process, describe_status, stat},
    },
    oci,
    shared::Shared,
    storage::{
        account::Account,
        mounts::{Bind, Folders, MountedFile, volumes},
        secrets,
        volumes::{Covered, Seed},
    },
};

/// Takes a check through all steps of [`start`] up to its program. Only its process's own success lets it pass.
pub(crate) fn check(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
    folders: &Folders,
) -> Result<(), SpawnError> {
    let (mut child, _) = start(shared, pod, record, folders)?;
    let status = oci::wait(&mut child, oci::TIMEOUT, || true).map_err(failed_to("check it"))?;
    status.success().then_some(()).ok_or_else(|| {
        SpawnError::Transient(shared.describe_exit(pod, &record.run, describe_status(status)))
    })
}

/// Starts the instance's command in its network namespace and its sandbox.
pub(crate) fn start(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
    folders: &Folders,
) -> Result<(Child, Process), SpawnError> {
    // It waits until its secrets are set.
    secret_variables(record).map_err(SpawnError::Transient)?;
    let is_check = record.run.is_check();
    let output = match is_check {
        // A log would take the place of that of the slot's previous instance.
        true => File::create("/dev/null"),
        false => shared.recorder.pipe(pod),
    };
    let output = output.map_err(failed_to("open the pipe to its log"))?;
    let errors = output.try_clone();
    let errors = errors.map_err(failed_to("open the pipe to its log"))?;
    let written = pod
        .write_hosts(record)
        .and_then(|()| pod.write_identity(record))
        .and_then(|()| pod.write_targets(&record.run));
    written.map_err(failed_to("write its hosts and identity files"))?;
    let runtime = &record.run.runtime;
    let private = pod.private(&shared.data);
    let private = private.map_err(failed_to("make its private directories"))?;
    let launch = match &record.container {
        Some(container) => container_launch(shared, pod, record, container, (private, folders))?,
        None => host_launch(shared, pod, record, private)?,
    };
    let groups = &launch.sandbox.groups;
    if record.run.max_processes.is_some() && !groups.iter().any(Group::counts_processes) {
        let reason = "its namespace limits its processes, and its cgroup cannot be set up: check its requests and limits";
        return Err(SpawnError::Permanent(reason.to_owned()));
    }
    let lease = (record.run.writers == Writers::One && !is_check).then(|| shared.lease.clone());
    let job = (!runtime.restart_policy().is_always() && !is_check).then(|| shared.job(pod));
    let is_fenced = lease.is_some()
        || job.is_some()
        || record.container.is_some()
        || restored_from(record).is_some();
    let verb = if is_fenced { "fence" } else { "launch" };
    let helper = helper_command(&shared.weft, verb, pod.name());
    let (mut command, socket) = helper.map_err(failed_to("make its process"))?;
    command.stdout(output).stderr(errors).process_group(0);
    let spawned = on_thread(|| {
        pod.enter()?;
        if record.has_name_server()
            && let Err(error) = dns::redirect()
        {
            tracing::warn!(pod = pod.name(), %error, "failed to set up a container's name server");
        }
        if is_fenced {
            // The next process that this thread makes is the first of a namespace.
            unshare(CloneFlags::CLONE_NEWPID)?;
        }
        command.spawn()
    });
    drop(command); // And with it the process's end of the socket.
    let mut child = spawned.map_err(failed_to("make its process"))?;
    let pid = i32::try_from(child.id()).expect("the kernel's pids are below 2^22");
    // A process that has ended already is a zombie until it is waited for, so its stat is there.
    let start = stat(pid).map_or(0, |stat| stat.start);
    let process = Process { pid, start };
    let send = || {
        if !is_fenced {
            return send_order(socket, &launch);
        }
        shared.cgroups.keep(child.id());
        // Persist before sending the order, so that the next agent finds every single-writer instance after a crash. A
        // fence without an order exits by itself.
        let started = PodRecord {
            starts: record.starts + 1,
            is_serving: false,
            process: Some(process),
            ..record.clone()
        };
        pod.save_record(if is_check { record } else { &started })
            .map_err(failed_to("save its record"))?;
        if let Some(job) = &job {
            job.begin(record).map_err(failed_to("record its start"))?;
        }
        let order = FenceOrder {
            launch,
            node: record.node.clone(),
            lease,
            exit: job.as_ref().map(Job::exit_path),
            stop_signal: stop_signal(&record.run, record.image().map(|image| &image.config)),
            grace: FenceOrder::grace(&record.run),
        };
        send_order(socket, &order)
    };
    if let Err(reason) = send() {
        // It may have ended by itself.
        let _ = child.kill().and_then(|()| child.wait());
        if let Some(Err(error)) = job.as_ref().map(Job::remove) {
            tracing::warn!(pod = pod.name(), %error, "failed to remove the state files of a job that did not start");
        }
        return Err(match reason {
            // The runtime shares the instance's memory limit.
            SpawnError::Transient(reason) => {
                SpawnError::Transient(shared.describe_exit(pod, &record.run, reason))
            }
            permanent => permanent,
        });
    }
    Ok((child, process))
}

/// The repository of a mover that restores.
fn restored_from(record: &PodRecord) -> Option<&String> {
    record.run.own_mover()?.role.repositories().next()
}

/// The order for a program of the host.
fn host_launch(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
    private: PathBuf,
) -> Result<Launch, SpawnError> {
    let run = &record.run;
    let account = run.runtime.user.as_deref().map(Account::find).transpose();
    let account = account.map_err(SpawnError::Permanent)?;
    let user = account.as_ref().map(Account::owner);
    // Its mount points are made on the host.
    let points = run.runtime.volumes.iter().map(|it| &it.mount_path);
    let secrets = run.runtime.secrets.iter().flat_map(|it| &it.path);
    let points = points
        .chain(run.runtime.files.iter().map(|it| &it.path))
        .chain(secrets);
    for path in points.chain(restored_from(record)) {
        let checked = shared.volumes.writable.check(Path::new(path));
        checked.map_err(|error| SpawnError::Permanent(format!("{path}: {error}")))?;
    }
    let covered = |path: &Path| Ok(Covered::Host(path.to_owned()));
    let volumes = volumes(
        &shared.volumes,
        (&record.id, run),
        user,
        (&private, &Folders::new()),
        covered,
    )?;
    let mut launch = Launch {
        command: command_line(run, None),
        env: environment(&shared.pods, record),
        working_dir: run.runtime.working_dir.clone(),
        sandbox: Sandbox {
            volumes,
            account,
            ..sandbox(shared, pod, record, private)
        },
        container: None,
        is_check: run.is_check(),
    };
    if run.runtime.external.is_some() {
        launch.command[0] = shared.weft.to_string_lossy().into_owned();
        let file = shared.pods.join(TARGETS).to_string_lossy().into_owned();
        launch.env.insert(TARGETS_FILE.to_owned(), file);
    }
    if let Some(mover) = run.own_mover() {
        let ConfigFile {
            path,
            content,
            mode,
        } = mover.order_file();
        launch.command[0] = shared.weft.to_string_lossy().into_owned();
        launch.env.extend(restic::host_variables());
        launch.sandbox.volumes = shared.volumes.lend(mover, (&record.id, run))?;
        launch.sandbox.files.push(MountedFile {
            path,
            content: content.into_bytes(),
            mode,
        });
    }
    if let Some(repository) = restored_from(record) {
        host_network::check_egress(shared.egress, repository)
            .map_err(|it| SpawnError::Permanent(it.to_string()))?;
        let (binds, files) =
            host_network::lend(pod).map_err(failed_to("give it the host's network"))?;
        launch.sandbox.volumes.extend(binds);
        launch.sandbox.files.extend(files);
    }
    Ok(launch)
}

/// The order for a container whose image is on this machine. Prepares its writable layer.
fn container_launch(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
    container: &ContainerRecord,
    (private, folders): (PathBuf, &Folders),
) -> Result<Launch, SpawnError> {
    let (run, runtime) = (&record.run, &record.run.runtime);
    let image = container
        .image
        .clone()
        .expect("the supervisor has pulled it");
    let command = command_line(run, Some(&image.config));
    if command.is_empty() {
        let reason = "the image has no entrypoint or command: give the service an entrypoint";
        return Err(SpawnError::Permanent(reason.to_owned()));
    }
    if runtime.options().init && INIT.is_empty() {
        let reason = "init: it is built only for amd64 and arm64: leave it out, and make tini the entrypoint";
        return Err(SpawnError::Permanent(reason.to_owned()));
    }
    let mut options = runtime.options().clone();
    if run.is_check() {
        // The runtime looks only for the first program, so init stands in for one that may be in volumes which are not here.
        options.init = !sees_volumes(record);
    }
    if let Some(plugin) = shared
        .plugin(&record.node)
        .filter(|_| runtime.options().host_network)
    {
        let kept = on_thread(|| {
            plugin
                .enter()
                .map_err(std::io::Error::other)
                .and_then(|()| pod.keep_node_netns())
        });
        kept.map_err(failed_to("enter its node's network"))?;
    }
    let layer = private.join("layer");
    let view = prepare_layer(&image, &layer, keeps_layer(shared, pod, record));
    let view = view.map_err(failed_to("mount its image"))?;
    let account = image_account(&view, runtime, &image.config.user)?;
    // Admission has seen them, so one that is missing was unplugged and may return.
    let host_devices = devices::binds(&options, &shared.volumes.writable);
    let host_devices = host_devices.map_err(SpawnError::Transient)?;
    let seed = |path: &Path| {
        let (dir, user) = (view.dir(path)?, account.owner());
        Ok(Seed::new(dir, user))
    };
    let user = runtime.user.as_ref().map(|_| account.owner());
    let covered = |path: &Path| seed(path).map(Covered::Image);
    let volumes = volumes(
        &shared.volumes,
        (&record.id, run),
        user,
        (&private, folders),
        covered,
    )?;
    let image_volumes = image_volumes_of(shared, record, (&image, &view), &private)?;
    let (_, devices) = shared
        .containers
        .assign_gpus(pod.name(), run.requests.gpus)?;
    let dir = runtime
        .working_dir
        .as_deref()
        .unwrap_or(&image.config.working_dir);
    Ok(Launch {
        command,
        env: container_environment(record, &image.config, &account),
        working_dir: Some(format!("/{}", dir.trim_start_matches('/'))),
        sandbox: Sandbox {
            volumes: [volumes, host_devices].concat(),
            account: Some(account),
            ..sandbox(shared, pod, record, private)
        },
        container: Some(Container {
            bundle: pod.bundle(container),
            image,
            layer,
            image_volumes,
            is_read_only: runtime.read_only_root,
            devices,
            options,
            apparmor_profile: shared.containers.apparmor.profile_for(runtime.options()),
        }),
        is_check: run.is_check(),
    })
}

/// False for the check of a transfer, whose data has yet to arrive, and for an order of 0.4.0.
fn sees_volumes(record: &PodRecord) -> bool {
    let mut moved = record.run.mover.iter().flat_map(|it| &it.volumes);
    record.run.successor().is_some() && moved.all(|it| it.id.service == record.id.service)
}

/// True if the container's next start gets the files of its last.
pub(crate) fn keeps_layer(shared: &Shared, pod: &Pod, record: &PodRecord) -> bool {
    let is_there =
        |image| (pod.private(&shared.data)).is_ok_and(|it| has_layer(image, &it.join("layer")));
    record.run.keeps_layer && record.starts > 0 && record.image().is_some_and(is_there)
}

/// Looks a user up in a running container's image.
pub(crate) fn find_account(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
    user: &str,
) -> Result<Account, String> {
    let image = record.image().ok_or("the instance is not a container")?;
    let view = pod
        .private(&shared.data)
        .and_then(|it| ImageView::open(image, &it.join("layer")));
    let view = view.map_err(|error| format!("failed to mount its image: {error}"))?;
    image_account(&view, &Runtime::default(), user)
        .map_err(|(SpawnError::Permanent(reason) | SpawnError::Transient(reason))| reason)
}

fn image_volumes_of(
    shared: &Shared,
    record: &PodRecord,
    (image, view): (&Image, &ImageView),
    private: &Path,
) -> Result<Vec<Bind>, SpawnError> {
    let run = &record.run;
    if run.is_check() && run.keeps_image_volumes {
        return Ok(Vec::new());
    }
    let user = image_account(view, &run.runtime, &image.config.user)?.owner();
    let lasting = || shared.volumes.prepare_for_image(&record.id, run);
    let binds = image_volumes::prepare((image, view), run, user, (private, lasting));
    binds.map_err(failed_to("make a volume of its image"))
}

/// Moves the `VOLUME`s of a running container into its slot's volume. Its mounts follow them.
pub(crate) fn keep_image_volumes(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
) -> Result<(), SpawnError> {
    let Some(image) = record.image().filter(|it| !it.config.volumes.is_empty()) else {
        return Ok(());
    };
    let private = pod
        .private(&shared.data)
        .map_err(failed_to("find its private directories"))?;
    let view =
        ImageView::open(image, &private.join("layer")).map_err(failed_to("mount its image"))?;
    shared.volumes.adopt(&record.id, &record.run);
    image_volumes_of(shared, record, (image, &view), &private).map(drop)
}

fn image_account(
    view: &ImageView,
    runtime: &Runtime,
    default: &str,
) -> Result<Account, SpawnError> {
    let read = |path: &str| {
        view.read(Path::new(path))
            .map_err(|error| format!("user: {error}"))
    };
    let find = || {
        let (user, groups) = (
            runtime.user.as_deref().unwrap_or(default),
            read("/etc/group")?,
        );
        let mut account = Account::in_image(user, &read("/etc/passwd")?, &groups)?;
        account
            .join(&runtime.options().groups, &groups)
            .map(|()| account)
    };
    find().map_err(SpawnError::Permanent)
}

/// The instance's sandbox with its cgroups and files, but without volumes and user.
fn sandbox(shared: &Shared, pod: &Pod, record: &PodRecord, private: PathBuf) -> Sandbox {
    let runtime = &record.run.runtime;
    let files = runtime.files.iter().map(|file| MountedFile {
        path: file.path.clone(),
        content: file.content.clone().into_bytes(),
        mode: file.mode,
    });
    // Without a configured user the command may switch users itself. Only the instance sees these files.
    let mode = if runtime.user.is_some() { 0o400 } else { 0o444 };
    let mut requests = record.run.requests;
    if runtime.uncapped_memory {
        // A cgroup uses the request only as its default limit.
        requests.memory = Default::default();
    }
    Sandbox {
        pods: shared.pods.clone(),
        pod: pod.name().to_owned(),
        host: host_name(record),
        data: shared.data.clone(),
        private,
        groups: shared.cgroups.make(pod.name(), requests, runtime.limits),
        volumes: Vec::new(),
        files: files.chain(secrets::files(&record.run, mode)).collect(),
        account: None,
    }
}
