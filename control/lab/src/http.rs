//! The HTTP of the lab's sample servers and loads: one GET per connection, so that each request is balanced anew.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs},
    thread,
    time::{Duration, Instant},
};

use crate::error::LabError;

/// The part of a request or response that is kept.
const MAX_KEPT_BYTES: usize = 16 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The kind of error that gets status 500.
pub(crate) const OWN_FAULT: ErrorKind = ErrorKind::InvalidData;

/// Answers each request with the text of `page`, or with its error and status 502, until the process is killed.
pub(crate) fn serve(
    port: u16,
    page: impl Fn(&TcpStream) -> io::Result<String> + Sync,
) -> Result<(), LabError> {
    // The first takes both families; the second is for kernels without IPv6.
    let addresses = [
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)),
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
    ];
    let listener =
        TcpListener::bind(&addresses[..]).map_err(|source| LabError::Listen { port, source })?;
    let page = &page;
    thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            scope.spawn(move || answer(&stream, page));
        }
    });
    Ok(())
}

fn answer(
    mut stream: &TcpStream,
    page: impl Fn(&TcpStream) -> io::Result<String>,
) -> io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut lines = BufReader::new(stream.take(MAX_KEPT_BYTES as u64)).lines();
    // A TCP probe closes without a request.
    while !lines.next().ok_or(ErrorKind::UnexpectedEof)??.is_empty() {}
    let (status, body) = match page(stream) {
        Ok(body) => ("200 OK", body),
        Err(error) if error.kind() == OWN_FAULT => {
            ("500 Internal Server Error", format!("{error}\n"))
        }
        Err(error) => ("502 Bad Gateway", format!("{error}\n")),
    };
    let response = format!(
        "HTTP/1.0 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes())
}

/// Tries the addresses in turn, each with its share of the time that is left.
fn connect(server: impl ToSocketAddrs, timeout: Duration) -> io::Result<TcpStream> {
    let end = Instant::now() + timeout;
    let addresses = Vec::from_iter(server.to_socket_addrs()?);
    let mut last = Err(ErrorKind::NotFound.into());
    for (tried, address) in addresses.iter().enumerate() {
        let left = end.checked_duration_since(Instant::now());
        let share = left.ok_or(ErrorKind::TimedOut)? / (addresses.len() - tried) as u32;
        last = TcpStream::connect_timeout(address, share);
        if last.is_ok() {
            break;
        }
    }
    last
}

/// Fetches a page from `HOST:PORT` and returns the beginning of its body.
pub(crate) fn get(server: &str, path: &str, timeout: Duration) -> io::Result<String> {
    let start = Instant::now();
    let left = || {
        timeout
            .checked_sub(start.elapsed())
            .ok_or(ErrorKind::TimedOut)
    };
    let mut stream = connect(server, left()?)?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {server}\r\n\r\n").as_bytes())?;
    let (mut kept, mut total, mut buffer) = (Vec::new(), 0, [0; 4096]);
    loop {
        stream.set_read_timeout(Some(left()?))?;
        match stream.read(&mut buffer) {
            Ok(0) => return body(&kept, total),
            Ok(length) => {
                kept.extend_from_slice(&buffer[..length.min(MAX_KEPT_BYTES - kept.len())]);
                total += length;
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
}

/// The body in the first bytes of a response of `total` bytes, if that is complete and its status is below 400.
fn body(kept: &[u8], total: usize) -> io::Result<String> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut response = httparse::Response::new(&mut headers);
    let truncated = || io::Error::other("the response is incomplete");
    let httparse::Status::Complete(head) = response.parse(kept).map_err(io::Error::other)? else {
        return Err(truncated());
    };
    let length = response
        .headers
        .iter()
        .find(|it| it.name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|it| str::from_utf8(it.value).ok()?.parse::<usize>().ok());
    let body = String::from_utf8_lossy(&kept[head..]).trim().to_owned();
    match response.code {
        Some(code @ 400..) => Err(io::Error::other(format!("HTTP {code}: {body}"))),
        _ if length.is_some_and(|it| it > total - head) => Err(truncated()),
        _ => Ok(body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_response_without_an_error_status_succeeds() {
        for (response, want) in [
            ("HTTP/1.1 200 OK\r\n\r\nhi\n", Some("hi")),
            (
                "HTTP/1.0 302 Found\r\ncontent-length: 2\r\n\r\nhi",
                Some("hi"),
            ),
            ("HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\nhi", None),
            ("HTTP/1.0 404 Not Found\r\n\r\n", None),
            ("-ERR unknown command\r\n", None),
            ("", None),
        ] {
            let found = body(response.as_bytes(), response.len()).ok();
            assert_eq!(found.as_deref(), want, "{response}");
        }
    }

    #[test]
    fn a_names_next_address_is_tried_after_a_refusal() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = server.local_addr().unwrap();
        let closed = ([127, 0, 0, 2], open.port()).into();
        let stream = connect(&[closed, open][..], Duration::from_secs(10)).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
    }

    #[test]
    fn a_silent_server_times_out() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = silent.local_addr().unwrap().to_string();
        let error = get(&server, "/", Duration::from_millis(50)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }
}
