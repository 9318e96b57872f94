//! The probes of a goal file: each runs on a thread of its own, so that none holds up its supervisor.
//!
//! Probes connect to the instance's own addresses from its network namespace. A command runs like the instance, and is
//! killed on timeout or cancellation.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    os::fd::OwnedFd,
    process::Child,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use control_model::goal::runtime::{Probe, ProbeCheck};
use httparse::{EMPTY_HEADER, ParserConfig, Response, Status};
use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    unistd::Pid,
};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::{
    error::describe_exec_error,
    launcher::enter::RunError,
    linux::process::{describe_status, kill_command},
};

mod grpc;

const USER_AGENT: &str = concat!("weft-probe/", env!("CARGO_PKG_VERSION"));
/// Probes have shallow call stacks.
const STACK_BYTES: usize = 256 << 10;
/// Bytes of a response that are read, as many as Kubernetes reads.
const MAX_RESPONSE_BYTES: usize = 10 << 10;
/// Headers of an interim response. A final one may have any number.
const MAX_HEADERS: usize = 256;
/// Characters that would break the request line. Those beyond ASCII are always encoded.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ');
/// Time to drain a response after its status, because a server logs an error when it is cut off.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Bytes of a command's output that are shown.
const MAX_OUTPUT_BYTES: usize = 200;
/// Polling interval for the process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts a command with these standard streams as a part of the instance, in a process group of its own.
pub(crate) type CommandStarter =
    Box<dyn FnOnce(&[String], [OwnedFd; 3]) -> Result<Child, RunError> + Send>;

/// A probe that is under way.
#[derive(Debug)]
pub(crate) struct RunningProbe {
    thread: JoinHandle<Result<(), RunError>>,
    _guard: ProbeGuard,
}

/// Cancels a probe's command on drop.
#[derive(Debug)]
struct ProbeGuard(Arc<AtomicBool>);

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl RunningProbe {
    /// Begins `probe`, from the network namespace of the calling thread.
    pub(crate) fn begin(
        probe: &Probe,
        addresses: &[IpAddr],
        start: CommandStarter,
    ) -> io::Result<Self> {
        let wanted = Arc::new(AtomicBool::new(true));
        let timeout = Duration::from_secs(probe.timeout_s.max(1).into());
        let (check, addresses) = (probe.check.clone(), addresses.to_vec());
        let is_wanted = wanted.clone();
        let thread = thread::Builder::new()
            .name("probe".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let deadline = Instant::now() + timeout;
                let answered = match check {
                    ProbeCheck::Tcp { port } => connect(&addresses, port, deadline)
                        .map(drop)
                        .map_err(|error| format!("no connection to TCP port {port}: {error}")),
                    ProbeCheck::Http {
                        path,
                        port,
                        headers,
                    } => get(&addresses, port, &path, &headers, deadline),
                    ProbeCheck::Grpc { port, service } => connect(&addresses, port, deadline)
                        .map_err(Into::into)
                        .and_then(|stream| grpc::check(stream, &service, deadline))
                        .map_err(|error| format!("gRPC health check on port {port}: {error}")),
                    ProbeCheck::Exec { command } => {
                        return execute(&command, start, deadline, &is_wanted);
                    }
                };
                answered.map_err(RunError::Instance)
            })?;
        let _guard = ProbeGuard(wanted);
        Ok(Self { thread, _guard })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the result.
    pub(crate) fn result(self) -> Result<(), RunError> {
        let result = self.thread.join();
        result.unwrap_or_else(|_| Err("the probe panicked".to_owned().into()))
    }
}

/// Connects to a port on any of the instance's addresses.
pub(crate) fn connect(addresses: &[IpAddr], port: u16, deadline: Instant) -> io::Result<TcpStream> {
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match TcpStream::connect_timeout(&SocketAddr::new(*address, port), remaining(deadline)?) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn remaining(deadline: Instant) -> io::Result<Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    match remaining.is_zero() {
        true => Err(io::ErrorKind::TimedOut.into()),
        false => Ok(remaining),
    }
}

/// Asks for `path` once. A redirect is a success and is not followed.
fn get(
    addresses: &[IpAddr],
    port: u16,
    path: &str,
    headers: &[(String, String)],
    deadline: Instant,
) -> Result<(), String> {
    let what = format!("GET {path} on port {port}");
    match request_status(addresses, port, path, headers, deadline) {
        Ok(200..=399) => Ok(()),
        Ok(status) => Err(format!("{what} was answered with {status}")),
        Err(error) => Err(format!("{what} was not answered: {error}")),
    }
}

fn request_status(
    addresses: &[IpAddr],
    port: u16,
    path: &str,
    headers: &[(String, String)],
    deadline: Instant,
) -> io::Result<u16> {
    let mut stream = connect(addresses, port, deadline)?;
    let request = request(&stream.peer_addr()?.to_string(), path, headers);
    stream.set_write_timeout(Some(remaining(deadline)?))?;
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    let mut part = [0; 1 << 10];
    let mut found = None;
    while response.len() < MAX_RESPONSE_BYTES {
        let timeout = match found {
            None => remaining(deadline)?,
            Some(_) => DRAIN_TIMEOUT,
        };
        stream.set_read_timeout(Some(timeout))?;
        match stream.read(&mut part) {
            Ok(0) => break,
            Ok(length) => response.extend_from_slice(&part[..length]),
            Err(_) if found.is_some() => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            Err(error) => return Err(error),
        }
        found = found.or_else(|| status(&response));
    }
    found.ok_or_else(|| {
        io::Error::other(
            "the response is not HTTP/1.1; probe a port without TLS, or use tcpSocket or exec",
        )
    })
}

/// The text of a request. A probe's header replaces the default of its name.
fn request(host: &str, path: &str, headers: &[(String, String)]) -> String {
    let defaults = [
        ("Host", host),
        ("User-Agent", USER_AGENT),
        ("Accept", "*/*"),
        ("Connection", "close"),
    ];
    let is_given = |name: &str| headers.iter().any(|(it, _)| it.eq_ignore_ascii_case(name));
    let defaults = defaults.into_iter().filter(|(name, _)| !is_given(name));
    let given = headers.iter().map(|(name, value)| (&**name, &**value));
    let path = utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), ENCODED);
    let mut text = format!("GET /{path} HTTP/1.1\r\n");
    for (name, value) in defaults.chain(given) {
        text += &format!("{name}: {value}\r\n");
    }
    text + "\r\n"
}

/// The status of an answer; `None` before it is there. Interim answers are passed over (RFC 9110 section 15.2).
fn status(mut response: &[u8]) -> Option<u16> {
    let mut parser = ParserConfig::default();
    parser.allow_multiple_spaces_in_response_status_delimiters(true);
    loop {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = Response::new(&mut headers);
        let parsed = parser.parse_response(&mut head, response);
        match (head.code?, parsed) {
            (100..200, Ok(Status::Complete(length))) => response = &response[length..],
            (100..200, _) => return None,
            // Headers that are malformed or cut off do not make an instance unhealthy.
            (status, _) => return Some(status),
        }
    }
}

/// Runs a command; exit code 0 is success.
fn execute(
    command: &[String],
    start: CommandStarter,
    deadline: Instant,
    is_wanted: &AtomicBool,
) -> Result<(), RunError> {
    let Some(program) = command.first() else {
        return Err("the probe has no command".to_owned().into());
    };
    let failed = |error: io::Error| describe_exec_error(program, &error);
    let (mut output, child_stdout) = io::pipe().map_err(failed)?;
    let flags = FcntlArg::F_SETFL(OFlag::O_NONBLOCK);
    fcntl(&output, flags).map_err(|error| failed(error.into()))?;
    let (no_input, _) = io::pipe().map_err(failed)?;
    let child_stderr = child_stdout.try_clone().map_err(failed)?;
    let streams = [no_input.into(), child_stdout.into(), child_stderr.into()];
    let mut child = start(command, streams)?;
    let mut captured = Vec::new();
    loop {
        let ended = child.try_wait().map_err(failed)?;
        drain(&mut output, &mut captured);
        if let Some(status) = ended {
            let outcome = describe_status(status).replace("its process", &format!("{program:?}"));
            return match status.success() {
                true => Ok(()),
                false => Err(with_output(outcome, &captured).into()),
            };
        }
        if Instant::now() >= deadline || !is_wanted.load(Ordering::Relaxed) {
            kill_command(Pid::from_raw(child.id().cast_signed()));
            child.wait().map_err(failed)?;
            let outcome = format!("{program:?} did not end in time");
            return Err(with_output(outcome, &captured).into());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Drains available output and keeps the beginning, so that a verbose command does not block for long.
fn drain(output: &mut impl Read, captured: &mut Vec<u8>) {
    let mut part = [0; 4 << 10];
    for _ in 0..16 {
        let Ok(length @ 1..) = output.read(&mut part) else {
            return;
        };
        let room = MAX_OUTPUT_BYTES.saturating_sub(captured.len());
        captured.extend_from_slice(&part[..length.min(room)]);
    }
}

fn with_output(outcome: String, captured: &[u8]) -> String {
    let captured = String::from_utf8_lossy(captured);
    let captured = captured.replace(char::is_control, " ");
    match captured.trim() {
        "" => outcome,
        captured => format!("{outcome}: {captured}"),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        net::{Ipv4Addr, Ipv6Addr, TcpListener},
        os::unix::process::CommandExt,
        process::Command,
    };

    use super::*;

    const HERE: [IpAddr; 2] = [
        IpAddr::V6(Ipv6Addr::LOCALHOST),
        IpAddr::V4(Ipv4Addr::LOCALHOST),
    ];

    fn probe(check: ProbeCheck, timeout_s: u32) -> Result<(), String> {
        let probe = Probe {
            check,
            initial_delay_s: 0,
            period_s: 1,
            timeout_s,
            failure_threshold: 1,
            success_threshold: 1,
        };
        let start: CommandStarter = Box::new(|words, [input, output, errors]| {
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]).process_group(0);
            let child = command.stdin(input).stdout(output).stderr(errors).spawn();
            child.map_err(|error| describe_exec_error(&words[0], &error).into())
        });
        let running = RunningProbe::begin(&probe, &HERE, start).unwrap();
        running.result().map_err(String::from)
    }

    fn http(path: String, port: u16) -> ProbeCheck {
        ProbeCheck::Http {
            path,
            port,
            headers: Vec::new(),
        }
    }

    /// Answers one request; gives its first line.
    fn server(response: &'static [u8]) -> (u16, JoinHandle<String>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let thread = thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            let first = lines.next().unwrap().unwrap();
            lines.find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(response).unwrap();
            first
        });
        (port, thread)
    }

    #[test]
    fn a_status_from_200_to_399_is_a_success_and_no_other() {
        for (response, failure) in [
            (&b"HTTP/1.1 200 OK\r\n\r\nwell"[..], None),
            (b"HTTP/1.1  200\nno header\n", None),
            (b"HTTP/1.1 100 Continue\r\n", Some("not HTTP/1.1")),
            (
                b"HTTP/1.0 302 Found\r\nLocation: http://192.0.2.1/\r\n\r\n",
                None,
            ),
            (
                b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n",
                None,
            ),
            (
                b"HTTP/1.1 503 Service Unavailable\r\n\r\n",
                Some("answered with 503"),
            ),
            (b"SSH-2.0-OpenSSH_9.2\r\n", Some("not HTTP/1.1")),
            (b"", Some("not HTTP/1.1")),
        ] {
            let (port, server) = server(response);
            let path = "/ready?a b\r\nX: y".to_owned();
            let result = probe(http(path, port), 10);
            let request = server.join().unwrap();
            assert_eq!(request, "GET /ready?a%20b%0D%0AX:%20y HTTP/1.1");
            match (result, failure) {
                (Err(reason), Some(part)) => assert!(reason.contains(part), "{reason}"),
                (result, failure) => assert_eq!((result, failure), (Ok(()), None)),
            }
        }
    }

    #[test]
    fn a_header_replaces_its_default_and_may_come_twice() {
        let headers = [
            ("host", "shop"),
            ("User-Agent", "a"),
            ("X", "1"),
            ("X", "2"),
        ];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(
            request("10.16.0.2:80", "/", &headers),
            "GET / HTTP/1.1\r\nAccept: */*\r\nConnection: close\r\nhost: shop\r\nUser-Agent: a\r\nX: 1\r\nX: 2\r\n\r\n"
        );
    }

    #[test]
    fn a_server_that_hangs_fails_in_time() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        probe(ProbeCheck::Tcp { port }, 10).unwrap();
        let service = String::new();
        for check in [
            http("/".to_owned(), port),
            ProbeCheck::Grpc { port, service },
        ] {
            let reason = probe(check, 1).unwrap_err();
            assert!(reason.contains("timed out"), "{reason}");
        }
        drop(listener);
        let reason = probe(ProbeCheck::Tcp { port }, 10).unwrap_err();
        assert!(reason.contains("refused"), "{reason}");
    }

    #[test]
    fn a_command_must_end_in_time_with_0_and_what_it_says_is_shown() {
        let shell = |script: &str, timeout_s| {
            let command = ["sh", "-c", script].map(str::to_owned).to_vec();
            probe(ProbeCheck::Exec { command }, timeout_s)
        };
        assert_eq!(shell("head -c 9999999 /dev/zero", 30), Ok(()));
        for (script, timeout_s, reason) in [
            (
                "echo not yet >&2; exit 3",
                30,
                "\"sh\" exited with 3: not yet",
            ),
            (
                "echo waiting; sleep 1000 & wait",
                1,
                "\"sh\" did not end in time: waiting",
            ),
        ] {
            assert_eq!(shell(script, timeout_s), Err(reason.to_owned()));
        }
        let command = vec!["/no/such/program".to_owned()];
        let reason = probe(ProbeCheck::Exec { command }, 30).unwrap_err();
        assert!(reason.contains("/no/such/program"), "{reason}");
    }
}
