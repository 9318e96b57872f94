//! The CNI server: a unix socket for `weft-cni`, one line of JSON each way.
//!
//! Peers other than root are rejected by their socket credentials. This module is only the transport: the daemon
//! handles the requests, one at a time. A client that does not write or read is dropped after [`PATIENCE`].

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use netmanager_api::cni::{self, MAX_LINE, Refused, Reply, Request};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};

/// Timeout for reading a request and for writing a reply.
const PATIENCE: Duration = Duration::from_secs(10);
/// CNI error codes (spec 1.1, section 5).
const CODE_IO: u32 = 5;
const CODE_DECODE: u32 = 6;
const CODE_FORBIDDEN: u32 = 101;

/// A request and where its answer goes.
pub type CniCall = (Request, oneshot::Sender<Reply>);

#[derive(Debug, thiserror::Error)]
pub enum NodeSocketError {
    /// Another process listens on the socket.
    #[error("another process serves the socket {0}: stop it, or choose another path with --socket")]
    InUse(PathBuf),
    /// The socket cannot be made.
    #[error("failed to {what} the socket {path}")]
    Socket {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

#[derive(Debug)]
pub struct NodeSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for NodeSocket {
    fn drop(&mut self) {
        // A path that is gone already needs no removal.
        let _ = fs::remove_file(&self.path);
    }
}

impl NodeSocket {
    /// Binds `path`, replacing a stale socket.
    ///
    /// # Errors
    /// When another process listens there, or binding fails.
    pub async fn bind(path: &Path) -> Result<Self, NodeSocketError> {
        let failed = |what| {
            let path = path.to_owned();
            move |source| NodeSocketError::Socket { what, path, source }
        };
        if UnixStream::connect(path).await.is_ok() {
            return Err(NodeSocketError::InUse(path.to_owned()));
        }
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(failed("create the directory of"))?;
        }
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(failed("remove the old")(error));
            }
            _ => {}
        }
        let listener = UnixListener::bind(path).map_err(failed("bind"))?;
        let socket = Self {
            listener,
            path: path.to_owned(),
        };
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map_err(failed("protect"))?;
        Ok(socket)
    }

    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }

    /// Serves until the daemon stops to listen.
    pub async fn serve(self, daemon: mpsc::Sender<CniCall>) {
        let mut clients = JoinSet::new();
        while !daemon.is_closed() {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        clients.spawn(serve_one(stream, daemon.clone()));
                    }
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            help = "if the NetManager is out of file descriptors, raise LimitNOFILE= in its unit",
                            "failed to accept a connection on the CNI socket"
                        );
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(_) = clients.join_next() => {}
                () = daemon.closed() => {}
            }
        }
    }
}

async fn serve_one(stream: UnixStream, daemon: mpsc::Sender<CniCall>) {
    let answered = timeout(PATIENCE * 3, async {
        let is_root = stream
            .peer_cred()
            .is_ok_and(|credentials| credentials.uid() == 0);
        let (reader, mut writer) = stream.into_split();
        let reply = if is_root {
            answer(reader, &daemon).await
        } else {
            refused(
                CODE_FORBIDDEN,
                "only root may use the CNI socket".to_owned(),
            )
        };
        let mut line = serde_json::to_vec(&reply).expect("a reply has only string keys");
        line.push(b'\n');
        timeout(PATIENCE, writer.write_all(&line))
            .await
            .map_err(io::Error::from)?
    });
    match answered.await.map_err(io::Error::from) {
        Ok(Ok(())) => {}
        Ok(Err(error)) | Err(error) => tracing::debug!(%error, "a CNI client disconnected"),
    }
}

async fn answer(reader: tokio::net::unix::OwnedReadHalf, daemon: &mpsc::Sender<CniCall>) -> Reply {
    let mut line = Vec::new();
    let mut reader = BufReader::new(reader.take(MAX_LINE as u64));
    match timeout(PATIENCE, reader.read_until(b'\n', &mut line)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return refused(CODE_IO, format!("failed to read the request: {error}")),
        Err(_) => return refused(CODE_IO, "no request came within 10 s".to_owned()),
    }
    let request = match serde_json::from_slice(&line) {
        Ok(request) => request,
        Err(error) => {
            return refused(
                CODE_DECODE,
                format!(
                    "failed to decode the request: {error}; install weft-cni and the NetManager from one release"
                ),
            );
        }
    };
    let (sender, receiver) = oneshot::channel();
    let stopping = || refused(11, "the NetManager is stopping: try again".to_owned());
    if daemon.send((request, sender)).await.is_err() {
        return stopping();
    }
    receiver.await.unwrap_or_else(|_| stopping())
}

fn refused(code: u32, message: String) -> Reply {
    Reply::Refused(Refused { code, message })
}

/// The queued releases and their files.
#[must_use]
pub fn pending_releases(socket: &Path) -> Vec<(PathBuf, Request)> {
    let Ok(entries) = fs::read_dir(cni::pending_dir(socket)) else {
        return Vec::new(); // Nothing was ever queued.
    };
    let mut pending = Vec::new();
    for path in entries.flatten().map(|entry| entry.path()) {
        let is_being_written = path
            .file_name()
            .is_none_or(|name| name.as_encoded_bytes().starts_with(b"."));
        if is_being_written {
            continue;
        }
        match fs::read(&path)
            .map_err(|error| error.to_string())
            .and_then(|line| serde_json::from_slice(&line).map_err(|error| error.to_string()))
        {
            Ok(request @ Request::Release { .. }) => pending.push((path, request)),
            Ok(_) => {
                tracing::warn!(path = %path.display(), "ignored a CNI request queued on disk: only releases (CNI DEL) can be queued")
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "a queued CNI release request is unreadable");
            }
        }
    }
    pending
}

#[cfg(test)]
mod tests {
    use netmanager_api::cni::AttachmentKey;

    use super::*;

    async fn ask(path: &Path, line: &[u8]) -> Reply {
        let mut stream = UnixStream::connect(path).await.unwrap();
        stream.write_all(line).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        serde_json::from_slice(&answer).unwrap()
    }

    #[tokio::test]
    #[ignore = "the socket answers only root: cargo xtask netns"]
    async fn a_request_is_answered_and_nonsense_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run/cni.sock");
        let socket = NodeSocket::bind(&path).await.unwrap();
        assert!(matches!(
            NodeSocket::bind(&path).await,
            Err(NodeSocketError::InUse(_))
        ));
        let (sender, mut receiver) = mpsc::channel::<CniCall>(1);
        let served = tokio::spawn(socket.serve(sender));
        let daemon = tokio::spawn(async move {
            let (request, reply) = receiver.recv().await.unwrap();
            assert_eq!(request, Request::Status);
            reply.send(Reply::Done).unwrap();
        });
        // The server admits only root; the daemon's integration tests run as root.
        let is_root = nix::unistd::Uid::effective().is_root();
        let status = b"{\"op\":\"status\"}\n";
        if is_root {
            assert!(matches!(
                ask(&path, b"{\"op\":\"dance\"}\n").await,
                Reply::Refused(Refused {
                    code: CODE_DECODE,
                    ..
                })
            ));
            assert_eq!(ask(&path, status).await, Reply::Done);
            daemon.await.unwrap();
            served.await.unwrap();
            assert!(!path.exists(), "the socket goes with its door");
        } else {
            assert!(matches!(
                ask(&path, status).await,
                Reply::Refused(Refused {
                    code: CODE_FORBIDDEN,
                    ..
                })
            ));
        }
    }

    #[test]
    fn queued_releases_are_found_and_files_in_the_making_are_not() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("cni.sock");
        assert_eq!(pending_releases(&socket), []);
        let queue = cni::pending_dir(&socket);
        fs::create_dir_all(&queue).unwrap();
        let key = AttachmentKey {
            network: "weft".into(),
            container_id: "c".into(),
            ifname: "net1".into(),
        };
        let release = Request::Release { key: key.clone() };
        fs::write(
            queue.join(key.file_name()),
            serde_json::to_vec(&release).unwrap(),
        )
        .unwrap();
        fs::write(queue.join(".half"), "{").unwrap();
        fs::write(queue.join("bad"), "{").unwrap();
        assert_eq!(
            pending_releases(&socket),
            [(queue.join(key.file_name()), release)]
        );
    }

    #[tokio::test]
    async fn only_its_owner_can_open_the_socket() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cni.sock");
        let _socket = NodeSocket::bind(&path).await.unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
