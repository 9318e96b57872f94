//! A fake agent that serves the node stream: real TLS and gRPC, and a channel each way.

use std::{io, net::SocketAddr, path::Path, pin::Pin, sync::Arc, time::Duration};

use futures::{Stream, StreamExt};
use netmanager_api::stream::{
    FromNode, ToNode,
    node_door_server::{NodeDoor, NodeDoorServer},
};
use rustls::ServerConfig;
use tokio::{
    io::{DuplexStream, copy_bidirectional, duplex},
    net::TcpListener,
    sync::{Mutex, mpsc},
    task::{JoinHandle, yield_now},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, transport::Server};
use weft_identity::Credentials;

/// A running server; stopped on drop.
pub(crate) struct Agent {
    pub(crate) address: SocketAddr,
    /// Messages from nodes.
    pub(crate) from_node: mpsc::UnboundedReceiver<FromNode>,
    /// Messages to the node of the current or next stream.
    pub(crate) to_node: mpsc::Sender<Result<ToNode, Status>>,
    /// TLS handshakes that failed.
    pub(crate) refused: mpsc::UnboundedReceiver<io::Error>,
    tasks: [JoinHandle<()>; 2],
}

impl Drop for Agent {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

struct FakeNodeService {
    from_node: mpsc::UnboundedSender<FromNode>,
    outbound: Mutex<Option<mpsc::Receiver<Result<ToNode, Status>>>>,
}

#[tonic::async_trait]
impl NodeDoor for FakeNodeService {
    type FollowStream = Pin<Box<dyn Stream<Item = Result<ToNode, Status>> + Send>>;

    async fn follow(
        &self,
        request: Request<Streaming<FromNode>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let mut words = request.into_inner();
        let from_node = self.from_node.clone();
        tokio::spawn(async move {
            while let Some(Ok(word)) = words.next().await {
                if from_node.send(word).is_err() {
                    return;
                }
            }
        });
        let outbound = self.outbound.lock().await.take();
        let outbound = outbound.ok_or_else(|| Status::unavailable("one stream per door"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }
}

impl Agent {
    /// Listens with the credentials in `folder`.
    pub(crate) async fn open(folder: &Path, at: SocketAddr) -> Self {
        let tls = Credentials::load(folder).unwrap().server(&[b"h2"]).unwrap();
        // A listener that was just dropped closes only when its task next runs.
        let listener = timeout(Duration::from_secs(10), async {
            loop {
                match TcpListener::bind(at).await {
                    Ok(listener) => return listener,
                    Err(_) => yield_now().await,
                }
            }
        })
        .await
        .unwrap();
        let address = listener.local_addr().unwrap();
        let (from_node_sender, from_node) = mpsc::unbounded_channel();
        let (to_node, outbound) = mpsc::channel(8);
        let (refused_sender, refused) = mpsc::unbounded_channel();
        let (streams, incoming) = mpsc::channel::<io::Result<DuplexStream>>(8);
        let service = FakeNodeService {
            from_node: from_node_sender,
            outbound: Mutex::new(Some(outbound)),
        };
        let serving = Server::builder()
            .add_service(NodeDoorServer::new(service))
            .serve_with_incoming(ReceiverStream::new(incoming));
        let serving = tokio::spawn(async move { serving.await.unwrap() });
        let accepting = tokio::spawn(accept(listener, tls, streams, refused_sender));
        Self {
            address,
            from_node,
            to_node,
            refused,
            tasks: [serving, accepting],
        }
    }
}

/// Forwards each connection's decrypted bytes; connections end with this task.
async fn accept(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    streams: mpsc::Sender<io::Result<DuplexStream>>,
    refused: mpsc::UnboundedSender<io::Error>,
) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((tcp, _)) = listener.accept().await {
        match TlsAcceptor::from(tls.clone()).accept(tcp).await {
            Ok(mut outside) => {
                let (mut inside, served) = duplex(64 << 10);
                connections.spawn(async move {
                    let _ = copy_bidirectional(&mut outside, &mut inside).await;
                });
                let _ = streams.send(Ok(served)).await;
            }
            Err(error) => {
                let _ = refused.send(error);
            }
        }
    }
}
