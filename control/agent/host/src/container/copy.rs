//! `weft cp` for a container, whose image may have no tar.
//!
//! A thread takes the container's root for its own, so no path or symbolic link leads to the host's files. It does without
//! any mount of procfs, whose links lead to whatever a process has open, also for the runtime while that enters the
//! container. It keeps only the capabilities for the files' owners and modes.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufWriter, Read, Write},
    os::unix::ffi::OsStringExt,
    path::PathBuf,
};

use bytes::Bytes;
use control_api::call::{CHUNK, COPY_IN, COPY_OUT, Frame};
use nix::{
    mount::{MntFlags, umount2},
    sched::{CloneFlags, setns, unshare},
    unistd::{chroot, fchdir},
};
use rustix::fs::{Mode, OFlags, openat};
use tokio::{runtime::Handle, sync::mpsc, task::spawn_blocking};
use weft_agent_driver::CallChannels;
use weft_image::archive::{self, Links};

use super::uploads::Input;
use crate::{
    instance::{
        pod::{Pod, PodRecord},
        sandbox::unshare_privately,
    },
    linux::{
        capabilities::{self, ACCESS_FILES, OWN_FILES},
        netns::on_thread,
    },
};

pub(crate) enum Copy {
    /// Into this directory.
    In(PathBuf),
    /// This entry of that directory.
    Out(PathBuf, PathBuf),
}

impl Copy {
    /// `None` for any command but those of `weft cp`.
    pub(crate) fn of(command: &[String]) -> Option<Self> {
        match command.split_at_checked(COPY_IN.len())? {
            (tar, [dir]) if tar == COPY_IN => Some(Self::In(dir.into())),
            (tar, [dir, name]) if tar == COPY_OUT => Some(Self::Out(dir.into(), name.into())),
            _ => None,
        }
    }

    /// Returns tar's exit code.
    pub(crate) async fn run(
        self,
        pod: &Pod,
        record: &PodRecord,
        channels: CallChannels,
    ) -> Result<i32, String> {
        let (mounts, root) =
            open_root(pod, record).map_err(|error| format!("failed to open its files: {error}"))?;
        let (CallChannels { from, to }, runtime) = (channels, Handle::current());
        let _ = to.send(Frame::Taken).await;
        let output = Output(to.clone());
        let copy = move || {
            let thread = File::open("/proc/thread-self")?;
            unshare(CloneFlags::CLONE_FS)?;
            setns(mounts, CloneFlags::CLONE_NEWNS)?;
            fchdir(&root).and_then(|()| chroot("."))?;
            unshare_privately()?;
            unmount_procfs(&thread)?;
            capabilities::keep_only(match self {
                Self::In(_) => OWN_FILES,
                Self::Out(..) => ACCESS_FILES,
            })?;
            match self {
                Self::In(dir) => archive::unpack(
                    Input {
                        from,
                        runtime,
                        rest: Bytes::new(),
                    },
                    &dir,
                    None,
                    Links::Follow,
                )
                .map(|()| None),
                Self::Out(dir, name) => archive::pack(
                    &PathBuf::from_iter(dir.join(&name).components()),
                    &name,
                    false,
                    BufWriter::with_capacity(CHUNK, output),
                ),
            }
        };
        let (code, message) = match spawn_blocking(|| on_thread(copy))
            .await
            .map_err(|error| error.to_string())?
        {
            Ok(None) => return Ok(0),
            Ok(Some(path)) => (1, format!("{} changed while it was read\n", path.display())),
            Err(error) => (2, format!("{error}\n")),
        };
        let _ = to.send(Frame::Errors(message.into())).await;
        Ok(code)
    }
}

/// Unmounts `/proc`, and the host's where a `hostPath` shows it. `thread` is the caller's directory in the latter.
fn unmount_procfs(thread: &File) -> io::Result<()> {
    loop {
        let mut mounts = Vec::new();
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        File::from(openat(thread, "mounts", flags, Mode::empty())?).read_to_end(&mut mounts)?;
        let Some(path) = first_procfs(&mounts) else {
            return Ok(());
        };
        umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
}

/// Reads the format of fstab(5), in which a backslash begins the octal number of a byte.
fn first_procfs(mounts: &[u8]) -> Option<PathBuf> {
    let escaped = mounts.split(|it| *it == b'\n').find_map(|line| {
        let mut fields = line.split(|it| *it == b' ').skip(1);
        fields.next().filter(|_| fields.next() == Some(b"proc"))
    })?;
    let mut parts = escaped.split(|it| *it == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|it| it.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, it| byte << 3 | it & 7));
        path.extend(rest);
    }
    Some(OsString::from_vec(path).into())
}

/// The container's mount namespace and root directory.
fn open_root(pod: &Pod, record: &PodRecord) -> io::Result<(File, File)> {
    let (container, fence) = record
        .container
        .as_ref()
        .zip(record.process)
        .ok_or(io::ErrorKind::NotFound)?;
    // The runtime's number is one of the fence's PID namespace, which only the fence's /proc shows.
    let pid = fs::read_to_string(pod.bundle(container).dir.join("pid"))?;
    let open = |name| {
        File::open(format!(
            "/proc/{}/root/proc/{}/{name}",
            fence.pid,
            pid.trim()
        ))
    };
    let opened = (open("ns/mnt")?, open("root")?);
    match crate::linux::process::is_alive(fence) {
        true => Ok(opened),
        false => Err(io::Error::other("it has just ended")),
    }
}

struct Output(mpsc::Sender<Frame>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(&bytes[..bytes.len().min(CHUNK)]);
        let count = chunk.len();
        self.0
            .blocking_send(Frame::Output(chunk))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
