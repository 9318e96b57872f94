//! Calls: live streams to one instance, for its logs, a command inside it or a connection to one of its ports.
//!
//! ```text
//!  user --HTTP--> lead --[RelayDoor]--> lead that has the agent's stream --ToAgent::Call--> agent
//!                                        ^------------ CallDoor, a connection of its own ------'
//!
//!  caller -> instance   Input ... InputEnds, Size
//!  instance -> caller   Taken or Refused, Output and Errors ..., OutputEnds, Ended
//! ```
//!
//! Each call has its own connection, so a stalled reader blocks neither tables nor leases. It ends when either side
//! disconnects. In the body of `POST /v1/exec` a frame is its kind (one byte), the payload's length (four bytes,
//! big-endian) and the payload.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use control_model::name::{InstanceId, Name};
pub use generated::{
    call_door_client::CallDoorClient, call_door_server, relay_door_client::RelayDoorClient,
    relay_door_server,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};
use utoipa::{IntoParams, ToSchema};

use crate::http::Problem;

/// The most that one frame holds, bytes.
pub const FRAME: usize = 1 << 20;
/// Bytes of output per frame.
pub const CHUNK: usize = 32 << 10;
/// The length of a frame's head in a body, bytes.
const HEAD: usize = 5;

/// The operation requested of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallOperation {
    Logs(LogsQuery),
    Exec(ExecQuery),
    PortForward(PortForwardQuery),
    /// From a lead, for an instance or another lead.
    Upload(UploadOffer),
}

/// A folder or an image that the caller can send. The receiver asks for it with an empty [`Frame::Output`], or ends the
/// call with 0 at once if it has no need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadOffer {
    pub namespace: Name,
    /// `sha256:HEX` of the bytes.
    pub digest: String,
    pub bytes: u64,
}

/// The size of an upload.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UploadQuery {
    /// The length of the body.
    pub bytes: u64,
}

/// The name under which an upload is an image.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImagePush {
    /// As in a service's `image`.
    pub name: String,
    /// The upload's; null gives the name back to the registry.
    pub digest: Option<String>,
}

/// The largest upload, bytes.
pub const MAX_UPLOAD_BYTES: u64 = 32 << 30;
/// The silence after which an upload counts as broken.
pub const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The commands of `weft cp`, which a directory or a directory and a name follow. They are valid for any tar, and a host
/// runs them without one.
pub const COPY_IN: [&str; 5] = ["tar", "--exclude=.weft-cp", "-xzf", "-", "-C"];
pub const COPY_OUT: [&str; 5] = ["tar", "--exclude=.weft-cp", "-czf", "-", "-C"];

/// A TCP connection to an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortForwardQuery {
    /// The instance's own port.
    pub port: u16,
}

/// Selects an instance's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct LogsQuery {
    /// The binding's epoch; by default the one that takes traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Stream new output until the instance ends.
    pub follow: bool,
    /// Read the slot's previous instance in the same cluster.
    pub previous: bool,
    /// Only the last lines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail: Option<u64>,
}

/// A command to run inside an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ExecQuery {
    /// The binding's epoch; by default the one that takes traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The terminal's size in rows and columns; null to run without a terminal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<(u16, u16)>,
}

/// The first message of a call relayed to another lead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// The cluster that runs the instance.
    pub cluster: String,
    pub instance: InstanceId,
    #[serde(rename = "wish")]
    pub operation: CallOperation,
}

/// One message of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// For the command's standard input.
    Input(Bytes),
    /// The instance's or the command's output.
    Output(Bytes),
    /// The command's standard error.
    Errors(Bytes),
    /// The command's exit code, by shell convention.
    Ended(i32),
    /// The caller's terminal has another size: rows and columns.
    Size(u16, u16),
    /// There is no more input.
    InputEnds,
    /// The instance has closed its half of a forwarded connection.
    OutputEnds,
    /// From lead to lead: the call's target.
    Open(Box<Opening>),
    /// From agent to lead: the call that it answers.
    Answer(String),
    /// The call is accepted.
    Taken,
    Refused(Box<Problem>),
}

/// A malformed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid frame in a logs, exec or port-forward stream: the peer may run another version")]
pub struct NoFrame;

impl Frame {
    fn kind(&self) -> u8 {
        match self {
            Self::Input(_) => 0,
            Self::Output(_) => 1,
            Self::Errors(_) => 2,
            Self::Ended(_) => 3,
            Self::Size(..) => 4,
            Self::InputEnds => 5,
            Self::OutputEnds => 6,
            Self::Open(_) => 16,
            Self::Answer(_) => 17,
            Self::Taken => 18,
            Self::Refused(_) => 19,
        }
    }

    fn rest(&self) -> Bytes {
        fn json(value: &impl Serialize) -> Bytes {
            let text = serde_json::to_vec(value);
            text.expect("wire types are JSON").into()
        }
        match self {
            Self::Input(bytes) | Self::Output(bytes) | Self::Errors(bytes) => bytes.clone(),
            Self::Ended(code) => json(code),
            Self::Size(rows, columns) => json(&(rows, columns)),
            Self::InputEnds | Self::OutputEnds | Self::Taken => Bytes::new(),
            Self::Open(opening) => json(opening),
            Self::Answer(number) => json(number),
            Self::Refused(problem) => json(problem),
        }
    }

    fn read(kind: u8, rest: Bytes) -> Result<Self, NoFrame> {
        fn json<T: DeserializeOwned>(rest: &[u8]) -> Result<T, NoFrame> {
            serde_json::from_slice(rest).map_err(|_| NoFrame)
        }
        Ok(match kind {
            0 => Self::Input(rest),
            1 => Self::Output(rest),
            2 => Self::Errors(rest),
            3 => Self::Ended(json(&rest)?),
            4 => json(&rest).map(|(rows, columns)| Self::Size(rows, columns))?,
            5 => Self::InputEnds,
            6 => Self::OutputEnds,
            16 => Self::Open(json(&rest)?),
            17 => Self::Answer(json(&rest)?),
            18 => Self::Taken,
            19 => Self::Refused(json(&rest)?),
            _ => return Err(NoFrame),
        })
    }

    /// Encodes the frame for an HTTP body.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let rest = self.rest();
        let length = u32::try_from(rest.len()).expect("a frame is a mebibyte at the most");
        let mut bytes = BytesMut::with_capacity(HEAD + rest.len());
        bytes.put_u8(self.kind());
        bytes.put_u32(length);
        bytes.put(rest);
        bytes.freeze()
    }
}

/// An incremental frame decoder for an HTTP body.
#[derive(Debug, Default)]
pub struct Frames(BytesMut);

impl Frames {
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next complete frame.
    ///
    /// # Errors
    /// If the frame is malformed or too large.
    pub fn take(&mut self) -> Result<Option<Frame>, NoFrame> {
        let Some((kind, mut length)) = self.0.get(..HEAD).map(|head| (head[0], &head[1..])) else {
            return Ok(None);
        };
        let length = length.get_u32() as usize;
        if length > FRAME {
            return Err(NoFrame);
        }
        if self.0.len() < HEAD + length {
            return Ok(None);
        }
        self.0.advance(HEAD);
        Frame::read(kind, self.0.split_to(length).freeze()).map(Some)
    }
}

/// Encodes a frame as a gRPC message: kind, then payload.
#[derive(Clone, Copy, Debug, Default)]
pub struct FrameCodec;

impl Codec for FrameCodec {
    type Encode = Frame;
    type Decode = Frame;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for FrameCodec {
    type Item = Frame;
    type Error = Status;

    fn encode(&mut self, frame: Frame, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_u8(frame.kind());
        buffer.put(frame.rest());
        Ok(())
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Frame>, Status> {
        if !buffer.has_remaining() {
            return Ok(None);
        }
        let kind = buffer.get_u8();
        let rest = buffer.copy_to_bytes(buffer.remaining());
        let frame = Frame::read(kind, rest);
        frame
            .map(Some)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

netmanager_api::include_services!("weft.agent.v1.CallDoor", "weft.lead.v1.RelayDoor");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_come_out_as_they_went_in_however_the_bytes_are_cut() {
        let opening = Opening {
            cluster: "edge".to_owned(),
            instance: InstanceId {
                service: "shop/front/web".to_owned(),
                instance: 0,
                epoch: 41,
            },
            operation: CallOperation::Exec(ExecQuery {
                epoch: None,
                command: vec!["sh".to_owned()],
                terminal: Some((24, 80)),
            }),
        };
        let problem = Problem {
            error: "it has ended".to_owned(),
            ..Problem::default()
        };
        let frames = [
            Frame::Input(Bytes::from_static(b"\x00\xff")),
            Frame::Output(Bytes::new()),
            Frame::Errors(Bytes::from_static(b"no\n")),
            Frame::Ended(-1),
            Frame::Size(24, 80),
            Frame::InputEnds,
            Frame::OutputEnds,
            Frame::Open(Box::new(opening)),
            Frame::Answer("7".to_owned()),
            Frame::Taken,
            Frame::Refused(Box::new(problem)),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::to_bytes).collect();
        for size in [1, 7, bytes.len()] {
            let mut read = Frames::default();
            let mut all = Vec::new();
            for part in bytes.chunks(size) {
                read.push(part);
                while let Some(frame) = read.take().unwrap() {
                    all.push(frame);
                }
            }
            assert_eq!(all, frames, "{size} at a time");
        }
    }

    #[test]
    fn a_malformed_frame_is_refused_before_it_is_buffered() {
        for bad in [
            &[99, 0, 0, 0, 0][..],
            &[1, 0, 16, 0, 1],
            &[3, 0, 0, 0, 1, b'x'],
        ] {
            let mut read = Frames::default();
            read.push(bad);
            assert_eq!(read.take(), Err(NoFrame), "{bad:?}");
        }
    }
}
