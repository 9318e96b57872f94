//! The terminal of a container with `tty`. Its fence holds the master, and copies the output to the log.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, AsRawFd},
        unix::net::UnixListener,
    },
    sync::mpsc,
    time::Duration,
};

use super::enter::receive_descriptors;
use crate::oci::{Bundle, CONSOLE};

/// A full log pipe must not keep the fence from exiting.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping it waits for the last output.
#[derive(Debug)]
pub(super) struct Console {
    copied: mpsc::Receiver<()>,
}

impl Console {
    pub(super) fn listen(bundle: &Bundle) -> io::Result<Self> {
        // A socket's path has at most 107 bytes.
        let folder = File::open(bundle.dir.with_file_name(""))?;
        let name = CONSOLE.trim_start_matches("../");
        let path = format!("/proc/self/fd/{}/{name}", folder.as_raw_fd());
        // The first start finds none.
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(path)?;
        // Unlike standard output it has no buffer, which would hold a prompt back.
        let mut log = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let (done, copied) = mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            let _done = done;
            let master = receive_descriptors(listener.accept()?.0)?.pop();
            let mut master = File::from(master.ok_or(io::ErrorKind::InvalidData)?);
            // It ends with EIO once no process has the terminal open.
            let copied = io::copy(&mut master, &mut log);
            // Closing the master would hang up a process that has only redirected its streams.
            std::mem::forget(master);
            copied
        })?;
        Ok(Self { copied })
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.copied.recv_timeout(DRAIN_TIMEOUT);
    }
}
