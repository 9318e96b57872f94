//! The client for the local NetManager's observe socket.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use control_model::text::printable_json;
use netmanager_api::observe::{DEFAULT_SOCKET, ObserveReply, Request};

use crate::terminal::{self, Pipe};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LineFormat {
    /// Human-readable text.
    Table,
    /// One JSON object per line.
    Json,
}

/// Connection and output options.
#[derive(Debug, Args)]
pub(crate) struct ObserveClient {
    /// The observe socket of this node's NetManager.
    #[arg(long, value_name = "PATH", default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// The output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: LineFormat,
}

impl ObserveClient {
    /// Sends a request and prints responses until the socket closes or `until` has elapsed.
    pub(crate) fn ask(&self, request: &Request, until: Option<Duration>) -> anyhow::Result<()> {
        let stream = connect(&self.socket, request)?;
        let deadline = until.map(|until| Instant::now() + until);
        let mut lines = BufReader::new(DeadlineStream { stream, deadline });
        let json = self.output == LineFormat::Json;
        print_replies(&mut lines, json, terminal::write)
    }
}

fn connect(socket: &Path, request: &Request) -> anyhow::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).with_context(|| {
        format!(
            "no NetManager answers at {}: run this on a node, as root, or name its socket (--socket)",
            socket.display()
        )
    })?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream
        .write_all(&line)
        .context("failed to send the request to the NetManager")?;
    Ok(stream)
}

/// A stream that ends at a deadline.
struct DeadlineStream {
    stream: UnixStream,
    deadline: Option<Instant>,
}

impl Read for DeadlineStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(deadline) = self.deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(0);
            }
            self.stream.set_read_timeout(Some(left))?;
        }
        match self.stream.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            result => result,
        }
    }
}

/// Prints the responses line by line.
fn print_replies(
    lines: &mut impl BufRead,
    json: bool,
    mut write: impl FnMut(&str) -> anyhow::Result<Pipe>,
) -> anyhow::Result<()> {
    let mut line = String::new();
    loop {
        line.clear();
        lines
            .read_line(&mut line)
            .context("failed to read the NetManager's response")?;
        if !line.ends_with('\n') {
            return Ok(());
        }
        let reply: ObserveReply = serde_json::from_str(&line)
            .context("failed to parse the NetManager's response: check that its version matches this command's")?;
        if let ObserveReply::Refused { message } | ObserveReply::Cut { why: message } = &reply {
            bail!("{message}");
        }
        let text = if json {
            printable_json(line.trim_end()).into_owned()
        } else {
            reply.to_string()
        };
        if write(&format!("{text}\n"))? == Pipe::Closed {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(lines: &str, json: bool) -> anyhow::Result<String> {
        let mut out = String::new();
        print_replies(&mut lines.as_bytes(), json, |text| {
            out += text;
            Ok(Pipe::Open)
        })?;
        Ok(out)
    }

    #[test]
    fn answers_are_lines_for_people_or_as_they_came() {
        let line = "{\"kind\":\"lost\",\"limited\":3,\"full\":0}\n";
        assert!(
            printed(line, false)
                .unwrap()
                .starts_with("not shown: 3 events")
        );
        assert_eq!(printed(line, true).unwrap(), line);
        assert_eq!(
            printed(&line[..10], false).unwrap(),
            "",
            "half a line is none"
        );
    }

    #[test]
    fn a_refusal_and_a_cut_are_errors() {
        for line in [
            "{\"kind\":\"refused\",\"message\":\"only root\"}\n",
            "{\"kind\":\"cut\",\"why\":\"only root\"}\n",
        ] {
            assert_eq!(printed(line, true).unwrap_err().to_string(), "only root");
        }
    }
}
