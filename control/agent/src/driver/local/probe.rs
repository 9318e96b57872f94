//! The probes of a goal file: each runs on a thread of its own, so that none holds up its keeper.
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

use control_core::goal::runtime::{Probe, ProbeCheck};
use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use super::{
    KEEPER_STACK,
    process::{ending, not_run},
};

/// Bytes of an answer that are read, as many as Kubernetes reads.
const ANSWER: usize = 10 << 10;
/// Time to drain a response after its status, because a server logs an error when it is cut off.
const REST: Duration = Duration::from_millis(100);
/// Bytes of a command's output that are shown.
const SHOWN: usize = 200;
/// Polling interval for the process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts a command with these standard streams as a part of the instance, in a process group of its own.
pub(super) type Start = Box<dyn FnOnce(&[String], [OwnedFd; 3]) -> Result<Child, String> + Send>;

/// A probe that is under way.
#[derive(Debug)]
pub(super) struct RunningProbe {
    thread: JoinHandle<Result<(), String>>,
    _wanted: ProbeGuard,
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
    pub(super) fn begin(probe: &Probe, addresses: &[IpAddr], start: Start) -> io::Result<Self> {
        let wanted = Arc::new(AtomicBool::new(true));
        let patience = Duration::from_secs(probe.timeout_s.max(1).into());
        let (check, addresses) = (probe.check.clone(), addresses.to_vec());
        let is_wanted = wanted.clone();
        let thread = thread::Builder::new()
            .name("probe".to_owned())
            .stack_size(KEEPER_STACK)
            .spawn(move || {
                let deadline = Instant::now() + patience;
                match check {
                    ProbeCheck::Tcp { port } => connect(&addresses, port, deadline)
                        .map(drop)
                        .map_err(|error| format!("no connection to TCP port {port}: {error}")),
                    ProbeCheck::Http { path, port } => get(&addresses, port, &path, deadline),
                    ProbeCheck::Exec { command } => execute(&command, start, deadline, &is_wanted),
                }
            })?;
        let _wanted = ProbeGuard(wanted);
        Ok(Self { thread, _wanted })
    }

    pub(super) fn is_over(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the result.
    pub(super) fn result(self) -> Result<(), String> {
        let result = self.thread.join();
        result.unwrap_or_else(|_| Err("the probe panicked".to_owned()))
    }
}

/// Connects to a port on any of the instance's addresses.
pub(super) fn connect(addresses: &[IpAddr], port: u16, deadline: Instant) -> io::Result<TcpStream> {
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match TcpStream::connect_timeout(&SocketAddr::new(*address, port), left(deadline)?) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    match left.is_zero() {
        true => Err(io::ErrorKind::TimedOut.into()),
        false => Ok(left),
    }
}

/// Asks for `path` once. A redirect is a success and is not followed.
fn get(addresses: &[IpAddr], port: u16, path: &str, deadline: Instant) -> Result<(), String> {
    let what = format!("GET {path} on port {port}");
    match ask(addresses, port, path, deadline) {
        Ok(200..=399) => Ok(()),
        Ok(status) => Err(format!("{what} was answered with {status}")),
        Err(error) => Err(format!("{what} was not answered: {error}")),
    }
}

fn ask(addresses: &[IpAddr], port: u16, path: &str, deadline: Instant) -> io::Result<u16> {
    let mut stream = connect(addresses, port, deadline)?;
    let host = stream.peer_addr()?;
    let request = format!(
        "GET {} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: weft-probe/{}\r\nAccept: */*\r\nConnection: close\r\n\r\n",
        target(path),
        env!("CARGO_PKG_VERSION"),
    );
    stream.set_write_timeout(Some(left(deadline)?))?;
    stream.write_all(request.as_bytes())?;
    let mut answer = Vec::new();
    let mut part = [0; 1 << 10];
    let mut found = None;
    while answer.len() < ANSWER {
        let patience = match found {
            None => left(deadline)?,
            Some(_) => REST,
        };
        stream.set_read_timeout(Some(patience))?;
        match stream.read(&mut part) {
            Ok(0) => break,
            Ok(length) => answer.extend_from_slice(&part[..length]),
            Err(_) if found.is_some() => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            Err(error) => return Err(error),
        }
        found = found.or_else(|| status(&answer));
    }
    found.ok_or_else(|| io::Error::other("the answer is no HTTP/1.1"))
}

/// The request target, with characters that would break the request line percent-encoded (RFC 3986 section 2.1).
fn target(path: &str) -> String {
    let mut target = String::new();
    if !path.starts_with('/') {
        target.push('/');
    }
    for byte in path.bytes() {
        match byte {
            b'!'..=b'~' => target.push(byte.into()),
            _ => target += &format!("%{byte:02X}"),
        }
    }
    target
}

/// The status of an answer; `None` before it is there. Interim answers are passed over (RFC 9110 section 15.2).
fn status(mut answer: &[u8]) -> Option<u16> {
    loop {
        let line = answer.split(|byte| *byte == b'\n').next()?;
        if line.len() == answer.len() {
            return None;
        }
        let mut words = std::str::from_utf8(line).ok()?.split_whitespace();
        words
            .next()
            .filter(|version| version.starts_with("HTTP/1."))?;
        let status = words.next()?.parse().ok()?;
        if !(100..200).contains(&status) {
            return Some(status);
        }
        let end = answer.windows(4).position(|window| window == b"\r\n\r\n")?;
        answer = &answer[end + 4..];
    }
}

/// Runs a command; exit code 0 is success.
fn execute(
    command: &[String],
    start: Start,
    deadline: Instant,
    is_wanted: &AtomicBool,
) -> Result<(), String> {
    let Some(program) = command.first() else {
        return Err("the probe has no command".to_owned());
    };
    let failed = |error: io::Error| not_run(program, &error);
    let (mut output, its_output) = io::pipe().map_err(failed)?;
    let flags = FcntlArg::F_SETFL(OFlag::O_NONBLOCK);
    fcntl(&output, flags).map_err(|error| failed(error.into()))?;
    let (no_input, _) = io::pipe().map_err(failed)?;
    let its_errors = its_output.try_clone().map_err(failed)?;
    let streams = [no_input.into(), its_output.into(), its_errors.into()];
    let mut child = start(command, streams)?;
    let mut said = Vec::new();
    loop {
        let ended = child.try_wait().map_err(failed)?;
        drain(&mut output, &mut said);
        if let Some(status) = ended {
            let how = ending(status).replace("its process", &format!("{program:?}"));
            return match status.success() {
                true => Ok(()),
                false => Err(with(how, &said)),
            };
        }
        if Instant::now() >= deadline || !is_wanted.load(Ordering::Relaxed) {
            let group = Pid::from_raw(child.id().cast_signed());
            // It is not reaped yet, so its PID cannot have been reused.
            let _ = killpg(group, Signal::SIGKILL);
            child.wait().map_err(failed)?;
            return Err(with(format!("{program:?} did not end in time"), &said));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Drains available output and keeps the beginning, so that a verbose command does not block for long.
fn drain(output: &mut impl Read, said: &mut Vec<u8>) {
    let mut part = [0; 4 << 10];
    for _ in 0..16 {
        let Ok(length @ 1..) = output.read(&mut part) else {
            return;
        };
        let room = SHOWN.saturating_sub(said.len());
        said.extend_from_slice(&part[..length.min(room)]);
    }
}

fn with(how: String, said: &[u8]) -> String {
    let said = String::from_utf8_lossy(said);
    let said = said.replace(char::is_control, " ");
    match said.trim() {
        "" => how,
        said => format!("{how}: {said}"),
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
        let start: Start = Box::new(|words, [input, output, errors]| {
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]).process_group(0);
            let child = command.stdin(input).stdout(output).stderr(errors).spawn();
            child.map_err(|error| not_run(&words[0], &error))
        });
        RunningProbe::begin(&probe, &HERE, start).unwrap().result()
    }

    /// Answers one request; gives its first line.
    fn server(answer: &'static [u8]) -> (u16, JoinHandle<String>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let thread = thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            let first = lines.next().unwrap().unwrap();
            lines.find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(answer).unwrap();
            first
        });
        (port, thread)
    }

    #[test]
    fn a_status_from_200_to_399_is_a_success_and_no_other() {
        for (answer, failure) in [
            (&b"HTTP/1.1 200 OK\r\n\r\nwell"[..], None),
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
            (b"SSH-2.0-OpenSSH_9.2\r\n", Some("no HTTP/1.1")),
            (b"", Some("no HTTP/1.1")),
        ] {
            let (port, server) = server(answer);
            let path = "/ready?a b\r\nX: y".to_owned();
            let result = probe(ProbeCheck::Http { path, port }, 10);
            let request = server.join().unwrap();
            assert_eq!(request, "GET /ready?a%20b%0D%0AX:%20y HTTP/1.1");
            match (result, failure) {
                (Err(why), Some(part)) => assert!(why.contains(part), "{why}"),
                (result, failure) => assert_eq!((result, failure), (Ok(()), None)),
            }
        }
    }

    #[test]
    fn a_server_that_hangs_fails_in_time() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        probe(ProbeCheck::Tcp { port }, 10).unwrap();
        let path = "/".to_owned();
        let why = probe(ProbeCheck::Http { path, port }, 1).unwrap_err();
        assert!(why.contains("timed out"), "{why}");
        drop(listener);
        let why = probe(ProbeCheck::Tcp { port }, 10).unwrap_err();
        assert!(why.contains("refused"), "{why}");
    }

    #[test]
    fn a_command_must_end_in_time_with_0_and_what_it_says_is_shown() {
        let shell = |script: &str, timeout_s| {
            let command = ["sh", "-c", script].map(str::to_owned).to_vec();
            probe(ProbeCheck::Exec { command }, timeout_s)
        };
        assert_eq!(shell("head -c 9999999 /dev/zero", 30), Ok(()));
        for (script, timeout_s, why) in [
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
            assert_eq!(shell(script, timeout_s), Err(why.to_owned()));
        }
        let command = vec!["/no/such/program".to_owned()];
        let why = probe(ProbeCheck::Exec { command }, 30).unwrap_err();
        assert!(why.contains("/no/such/program"), "{why}");
    }
}
