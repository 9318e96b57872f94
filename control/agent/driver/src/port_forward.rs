//! Joins a call to a TCP connection. Each direction ends by itself, so a half-close passes.

use std::{io, time::Duration};

use bytes::Bytes;
use control_api::call::{CHUNK, Frame};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::CallChannels;

/// Timeout for connecting to an instance; a lead waits 10 s for the outcome.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The message for a connection that was not made.
pub fn connect_error(port: u16, error: &io::Error) -> String {
    format!("failed to connect to port {port} of the instance: {error}")
}

/// Accepts the call and copies both ways until both have ended.
pub async fn bridge(mut stream: TcpStream, channels: CallChannels) -> Result<i32, String> {
    let CallChannels { mut from, to } = channels;
    let _ = stream.set_nodelay(true);
    let (mut reader, mut writer) = stream.split();
    let input = async move {
        // After a failed write, the output still has what the instance sent before it closed.
        while let Some(Frame::Input(bytes)) = from.recv().await
            && writer.write_all(&bytes).await.is_ok()
        {}
        let _ = writer.shutdown().await;
        Ok(())
    };
    let output = async move {
        let (mut frame, mut buffer) = (Frame::Taken, vec![0; CHUNK]);
        loop {
            let is_last = frame == Frame::OutputEnds;
            to.send(frame)
                .await
                .map_err(|_| "the client disconnected")?;
            if is_last {
                return Ok(());
            }
            frame = match reader.read(&mut buffer).await {
                Ok(0) => Frame::OutputEnds,
                Ok(read) => Frame::Output(Bytes::copy_from_slice(&buffer[..read])),
                Err(error) => return Err(format!("the instance's connection broke: {error}")),
            };
        }
    };
    tokio::try_join!(input, output).map(|_| 0)
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, sync::mpsc};

    use super::*;

    #[tokio::test]
    async fn each_half_of_a_connection_closes_by_itself() {
        for instance_closes_first in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
            let (mut instance, _) = listener.accept().await.unwrap();
            let ((input, from), (to, mut output)) = (mpsc::channel(4), mpsc::channel(4));
            let call = tokio::spawn(bridge(stream.unwrap(), CallChannels { from, to }));
            assert_eq!(output.recv().await, Some(Frame::Taken));
            for is_instance in [instance_closes_first, !instance_closes_first] {
                if is_instance {
                    instance.write_all(b"answer").await.unwrap();
                    instance.shutdown().await.unwrap();
                    assert_eq!(output.recv().await, Some(Frame::Output("answer".into())));
                    assert_eq!(output.recv().await, Some(Frame::OutputEnds));
                } else {
                    input.send(Frame::Input("request".into())).await.unwrap();
                    input.send(Frame::InputEnds).await.unwrap();
                    let mut request = String::new();
                    instance.read_to_string(&mut request).await.unwrap();
                    assert_eq!(request, "request");
                }
            }
            assert_eq!(call.await.unwrap(), Ok(0));
        }
    }
}
