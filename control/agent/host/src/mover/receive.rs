//! The receiver: takes one sender at a time, and lets a new connection replace a broken one.

use std::{
    fs, io,
    net::{Ipv6Addr, Shutdown, TcpListener, TcpStream},
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    sync::{Arc, Mutex, PoisonError},
    thread,
};

use control_model::mover::{Mover, RECEIVER};
use weft_volume::{CopyError, Receiver, Root};

use super::{CONNECTION_TIMEOUT, VOLUMES_DIR, channel, platform};
use crate::storage::volumes::complete_staging;

pub(super) fn serve(mover: &Mover, roots: &[Root]) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, RECEIVER.1))?;
    let (current, failure) = (Mutex::new(None), Mutex::new(None::<String>));
    let take = &|stream: TcpStream| -> Result<(), CopyError> {
        stream.set_read_timeout(Some(CONNECTION_TIMEOUT))?;
        let receiver = Receiver::accept(channel(stream.try_clone()?, mover)?)?;
        stream.set_read_timeout(None)?;
        let stream = Arc::new(stream);
        let previous = current
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .replace(Arc::downgrade(&stream));
        let _ = previous
            .and_then(|it| it.upgrade())
            .map(|it| it.shutdown(Shutdown::Both));
        // Its lock also admits one writer. A sender reads only between passes, so its next connection gets the reason.
        let mut failure = failure.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reason) = failure.clone() {
            return receiver.refuse(reason);
        }
        let error = receiver
            .run(roots, &platform(mover), || {
                share(roots, mover.group)?;
                complete_staging(VOLUMES_DIR.as_ref())
            })
            .err();
        *failure = error
            .filter(|it| !matches!(it, CopyError::Connection(_)))
            .map(|it| it.to_string());
        Ok(())
    };
    thread::scope(|scope| {
        loop {
            let (stream, _) = listener.accept()?;
            scope.spawn(move || take(stream));
        }
    })
}

/// Makes each root match a pod's `fsGroup`. The kubelet would otherwise change the mode of every file, which PostgreSQL refuses.
fn share(roots: &[Root], group: Option<u32>) -> io::Result<()> {
    for root in roots
        .iter()
        .filter(|it| group.is_some() && matches!(it, Root::Volume(_)))
        .map(Root::path)
    {
        chown(root, None, group)?;
        fs::set_permissions(
            root,
            fs::Permissions::from_mode(root.metadata()?.mode() | 0o2770),
        )?;
    }
    Ok(())
}
