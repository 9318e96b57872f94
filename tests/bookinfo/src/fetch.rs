//! One connection per request, so that every request is balanced anew.

use std::{fmt, io, time::Duration};

use axum::{
    body::{Body, Bytes, to_bytes},
    http::{Request, StatusCode, Uri, header},
};
use clap::{Args, ValueEnum};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};

use crate::answer::Answer;

/// Default request timeout.
const DEADLINE: Duration = Duration::from_secs(2);
/// The largest answer that is read, bytes.
const LARGEST: usize = 1 << 20;

/// A call's error, short enough to group failures by.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The URL has no host.
    Url(String),
    /// No connection.
    Connect(io::ErrorKind),
    /// The connection broke.
    Broken(String),
    /// A status other than 200, with the server's message.
    Status(StatusCode, String),
    /// The answer is not one of ours.
    Content(String),
    /// Timed out.
    Deadline(Duration),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url) => write!(f, "{url:?} is not http://HOST:PORT/PATH"),
            Self::Connect(kind) => write!(f, "connect: {kind}"),
            Self::Broken(why) => write!(f, "connection: {why}"),
            Self::Status(status, why) if why.is_empty() => write!(f, "status {status}"),
            Self::Status(status, why) => write!(f, "status {status}: {why}"),
            Self::Content(why) => write!(f, "answer: {why}"),
            Self::Deadline(deadline) => write!(f, "no answer within {deadline:?}"),
        }
    }
}

/// The response format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ResponseFormat {
    /// The sample application's JSON, which names every server.
    #[default]
    Bookinfo,
    /// Any text: its first line names the server.
    Text,
}

/// Asks `url` once for an answer of the sample application, on a connection of its own, within `deadline`.
pub(crate) async fn fetch(url: &Uri, deadline: Duration) -> Result<Answer, Failure> {
    let (status, bytes) = ask(url, deadline).await?;
    let answer: Result<Answer, _> = serde_json::from_slice(&bytes);
    match answer {
        Ok(answer) if status == StatusCode::OK => Ok(answer),
        Ok(answer) => Err(Failure::Status(status, answer.failures.join("; "))),
        Err(_) if status != StatusCode::OK => Err(Failure::Status(status, String::new())),
        Err(error) => Err(Failure::Content(error.to_string())),
    }
}

/// Options of a request.
#[derive(Clone, Debug, Args)]
pub(crate) struct RequestArgs {
    /// The URL to request, `http://ADDRESS:PORT/PATH`.
    url: Uri,
    /// The response format.
    #[arg(long, value_enum, default_value_t)]
    answers: ResponseFormat,
    /// Request timeout, seconds.
    #[arg(long, default_value_t = DEADLINE.as_secs())]
    within: u64,
}

impl RequestArgs {
    /// Sends one request on a new connection; returns the instances that served it.
    pub(crate) async fn ask(&self) -> Result<Vec<String>, Failure> {
        let deadline = Duration::from_secs(self.within);
        match self.answers {
            ResponseFormat::Bookinfo => {
                let answer = fetch(&self.url, deadline).await?;
                Ok(answer.servers().iter().map(|s| s.place()).collect())
            }
            ResponseFormat::Text => {
                let (status, bytes) = ask(&self.url, deadline).await?;
                if status != StatusCode::OK {
                    return Err(Failure::Status(status, String::new()));
                }
                let text = String::from_utf8_lossy(&bytes);
                match text.lines().map(str::trim).find(|line| !line.is_empty()) {
                    Some(line) => Ok(vec![line.to_owned()]),
                    None => Err(Failure::Content("it is empty".to_owned())),
                }
            }
        }
    }
}

async fn ask(url: &Uri, deadline: Duration) -> Result<(StatusCode, Bytes), Failure> {
    timeout(deadline, exchange(url))
        .await
        .unwrap_or(Err(Failure::Deadline(deadline)))
}

async fn exchange(url: &Uri) -> Result<(StatusCode, Bytes), Failure> {
    let authority = url
        .authority()
        .ok_or_else(|| Failure::Url(url.to_string()))?;
    let host = authority.host().trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, authority.port_u16().unwrap_or(80)))
        .await
        .map_err(|error| Failure::Connect(error.kind()))?;
    let broken = |error: hyper::Error| Failure::Broken(error.to_string());
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(broken)?;
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::get(path)
        .header(header::HOST, authority.as_str())
        .header(header::CONNECTION, "close")
        .body(Body::empty())
        .map_err(|error| Failure::Url(error.to_string()))?;
    let respond = async {
        let response = sender.send_request(request).await.map_err(broken)?;
        let status = response.status();
        let bytes = to_bytes(Body::new(response.into_body()), LARGEST)
            .await
            .map_err(|error| Failure::Broken(error.to_string()))?;
        Ok((status, bytes))
    };
    // The connection's own error shows in the response's.
    let (outcome, _) = tokio::join!(respond, connection);
    outcome
}
