//! The readiness probe: asks the running daemon for its CNI status.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use netmanager_api::cni::{MAX_LINE, Reply, Request};

/// Below the timeout of the chart's probe, so that the pod's event has a reason.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
pub(crate) enum NotReady {
    #[error("no NetManager answers at {socket}: its log says what it waits for")]
    Silent {
        socket: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("this node cannot attach pods: {0}")]
    Refused(String),
}

/// Succeeds if a pod that starts now is attached.
pub(crate) fn probe(socket: &Path) -> Result<(), NotReady> {
    match status(socket) {
        Ok(Reply::Refused(refused)) => Err(NotReady::Refused(refused.message)),
        Ok(_) => Ok(()),
        Err(source) => Err(NotReady::Silent {
            socket: socket.to_owned(),
            source,
        }),
    }
}

fn status(socket: &Path) -> io::Result<Reply> {
    let mut request = serde_json::to_vec(&Request::Status)?;
    request.push(b'\n');
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(&request)?;
    let mut line = String::new();
    BufReader::new(stream.take(MAX_LINE as u64)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::net::UnixListener, thread};

    use netmanager_api::cni::Refused;

    use super::*;

    #[test]
    fn only_a_daemon_that_can_attach_pods_is_ready() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("cni.sock");
        assert!(matches!(probe(&socket), Err(NotReady::Silent { .. })));
        let listener = UnixListener::bind(&socket).unwrap();
        let refused = Reply::Refused(Refused {
            code: 50,
            message: "no chain".to_owned(),
        });
        let daemon = thread::spawn(move || {
            for reply in [refused, Reply::Done] {
                let (stream, _) = listener.accept().unwrap();
                let mut line = String::new();
                BufReader::new(&stream).read_line(&mut line).unwrap();
                let request: Request = serde_json::from_str(&line).unwrap();
                assert_eq!(request, Request::Status);
                writeln!(&stream, "{}", serde_json::to_string(&reply).unwrap()).unwrap();
            }
        });
        assert!(matches!(probe(&socket), Err(NotReady::Refused(why)) if why == "no chain"));
        probe(&socket).unwrap();
        daemon.join().unwrap();
    }
}
