//! Starts an instance's process. A single-writer instance or a job runs under a fence (`fence.rs`), which the rest of
//! the driver treats as the instance's process.

use std::{os::unix::process::CommandExt, process::Child};

use control_core::{assignment::Run, goal::Writers};
use nix::sched::{CloneFlags, unshare};

use super::{
    account::Account,
    environment::{environment, secret_variables},
    error::{SpawnError, failed_to},
    fence::FenceOrder,
    job::Job,
    launch::{Launch, helper_command, send_order},
    mounts::{MountedFile, volumes},
    netns::on_thread,
    pod::{Pod, PodRecord, host_name},
    process::{Process, stat, stop_signal},
    sandbox::Sandbox,
    secrets,
    shared::Shared,
};

/// Starts the instance's command in its network namespace and its sandbox.
pub(super) fn start(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
) -> Result<(Child, Process), SpawnError> {
    program(&record.run).map_err(SpawnError::Permanent)?;
    // It waits until its secrets are set.
    secret_variables(record).map_err(SpawnError::Transient)?;
    let output = shared.recorder.pipe(pod);
    let output = output.map_err(failed_to("open the pipe to its log"))?;
    let errors = output.try_clone();
    let errors = errors.map_err(failed_to("open the pipe to its log"))?;
    let written = pod
        .write_hosts(record)
        .and_then(|()| pod.write_identity(record));
    written.map_err(failed_to("write its hosts and identity files"))?;
    let runtime = &record.run.runtime;
    let account = runtime.user.as_deref().map(Account::find).transpose();
    let account = account.map_err(SpawnError::Permanent)?;
    let private = pod.private(&shared.data);
    let private = private.map_err(failed_to("make its private directories"))?;
    let volumes = volumes(
        &shared.volumes,
        &record.id,
        &record.run,
        account.as_ref(),
        &private,
    )?;
    let files = runtime.files.iter().map(|file| MountedFile {
        path: file.path.clone(),
        content: file.content.clone().into_bytes(),
        mode: file.mode,
    });
    // Without a configured user the command may switch users itself. Only the instance sees these files.
    let mode = if account.is_some() { 0o400 } else { 0o444 };
    let files = files.chain(secrets::files(&record.run, mode)).collect();
    let launch = Launch {
        command: record.run.command.clone(),
        env: environment(&shared.pods, record),
        working_dir: runtime.working_dir.clone(),
        sandbox: Sandbox {
            pods: shared.pods.clone(),
            pod: pod.name().to_owned(),
            host: host_name(&record.id),
            data: shared.data.clone(),
            private,
            groups: shared
                .cgroups
                .make(pod.name(), record.run.requests, runtime.limits),
            volumes,
            files,
            account,
        },
    };
    let lease = (record.run.writers == Writers::One).then(|| shared.lease.clone());
    let job = (!runtime.restart.is_always()).then(|| shared.job(pod));
    let is_fenced = lease.is_some() || job.is_some();
    let verb = if is_fenced { "fence" } else { "launch" };
    let helper = helper_command(&shared.weft, verb, pod.name());
    let (mut command, socket) = helper.map_err(failed_to("make its process"))?;
    command.stdout(output).stderr(errors).process_group(0);
    let spawned = on_thread(|| {
        pod.enter()?;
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
        pod.save_record(&started)
            .map_err(failed_to("save its record"))?;
        if let Some(job) = &job {
            job.begin(record).map_err(failed_to("record its start"))?;
        }
        let order = FenceOrder {
            launch,
            node: record.node.clone(),
            lease,
            exit: job.as_ref().map(Job::exit_path),
            stop_signal: stop_signal(&record.run).as_str().to_owned(),
            grace: FenceOrder::grace(&record.run),
        };
        send_order(socket, &order)
    };
    if let Err(reason) = send() {
        // It may have ended by itself.
        let _ = child.kill().and_then(|()| child.wait());
        if let Some(Err(error)) = job.as_ref().map(Job::remove) {
            tracing::warn!(pod = pod.name(), %error, "failed to remove the record of a job");
        }
        return Err(reason);
    }
    Ok((child, process))
}

/// The instance's program and arguments, or the reason it has none.
pub(super) fn program(run: &Run) -> Result<(&String, &[String]), String> {
    run.command.split_first().ok_or_else(|| match &run.image {
        Some(image) => format!(
            "image {image:?} needs a cluster that runs containers: give the service a command to run it here"
        ),
        None => "it has no command".to_owned(),
    })
}
