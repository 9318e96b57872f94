//! A registry on loopback that misbehaves on request. It is also its own token server and HTTPS proxy.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard},
    thread,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;
use weft_image::{Request, host_architecture};
use weft_testkit::{
    authority::Authority,
    image::{Content, Layer},
};

pub(crate) const LOGIN: &str = "ada:pass:word";
pub(crate) const IDENTITY_TOKEN: &str = "refresh";
const TLS_HANDSHAKE: u8 = 0x16;

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Auth {
    #[default]
    Open,
    Basic,
    Token,
}

#[derive(Clone, Copy)]
pub(crate) enum Fault {
    Status(u16),
    /// Refuses a request that has the right login for this many seconds.
    RetryAfter(u32),
    /// Closes the connection after this many bytes of the body.
    Break(usize),
    /// Sends this many bytes of the body, then nothing.
    Stall(usize),
    IgnoreRange,
    Endless,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Logged {
    pub(crate) target: String,
    pub(crate) authorization: Option<String>,
    pub(crate) offset: Option<usize>,
    body: String,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) content: Content,
    pub(crate) auth: Auth,
    /// True if `/v2/` asks for no login, although the repositories do.
    pub(crate) has_open_root: bool,
    pub(crate) is_down: bool,
    pub(crate) log: Vec<Logged>,
    tags: BTreeMap<String, String>,
    /// Each strikes the next request whose target has its text.
    faults: Vec<(String, Fault)>,
    tls: Option<Arc<ServerConfig>>,
}

#[derive(Clone)]
pub(crate) struct Mock {
    pub(crate) address: String,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub(crate) fn start() -> Self {
        Self::start_on("127.0.0.1")
    }

    pub(crate) fn start_on(ip: &str) -> Self {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let mock = Self {
            address: listener.local_addr().unwrap().to_string(),
            state: Arc::default(),
        };
        let server = mock.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                thread::spawn(move || server.accept(stream));
            }
        });
        mock
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Switches to HTTPS, and returns the authority's certificate.
    pub(crate) fn enable_tls(&self, name: &str) -> String {
        let authority = Authority::new();
        self.state().tls = Some(authority.server(name));
        authority.certificate
    }

    /// Points a tag of any repository at the descriptor that `build` returns.
    pub(crate) fn tag(&self, tag: &str, build: impl FnOnce(&mut Content) -> Value) -> Request {
        let mut state = self.state();
        let digest = build(&mut state.content)["digest"].take();
        let digest = digest.as_str().unwrap().to_owned();
        state.tags.insert(tag.to_owned(), digest);
        crate::request(&format!("{}/shop/web:{tag}", self.address))
    }

    pub(crate) fn push(&self, tag: &str, layers: &[Layer]) -> Request {
        self.tag(tag, |content| content.image(host_architecture(), layers))
    }

    pub(crate) fn inject(&self, target: &str, fault: Fault) {
        self.state().faults.push((target.to_owned(), fault));
    }

    /// The offset of each request whose target has this text.
    pub(crate) fn offsets(&self, target: &str) -> Vec<usize> {
        let state = self.state();
        let requests = state.log.iter().filter(|it| it.target.contains(target));
        requests.map(|it| it.offset.unwrap_or(0)).collect()
    }

    fn accept(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut first = [0];
        stream.peek(&mut first)?;
        if self.state().is_down {
            return Ok(());
        }
        if first == *b"C" {
            self.read_request(&mut stream)?;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        }
        let tls = self.state().tls.clone();
        match tls {
            Some(config) => {
                let connection = ServerConnection::new(config).map_err(io::Error::other)?;
                self.serve(&mut StreamOwned::new(connection, stream))
            }
            None if first == [TLS_HANDSHAKE] => {
                stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")?;
                io::copy(&mut stream, &mut io::sink()).map(drop)
            }
            None => self.serve(&mut stream),
        }
    }

    fn read_request(&self, stream: &mut impl Read) -> io::Result<Logged> {
        let mut request = Logged::default();
        let (mut reader, mut length) = (BufReader::new(stream), 0);
        for line in reader.by_ref().lines() {
            let line = line?;
            let Some((name, value)) = line.split_once(' ') else {
                break;
            };
            match name.to_ascii_lowercase().as_str() {
                "get" | "post" | "connect" => request.target = value.replace(" HTTP/1.1", ""),
                "content-length:" => length = value.parse().unwrap(),
                "authorization:" => request.authorization = Some(value.to_owned()),
                "range:" => {
                    request.offset = value.trim_matches(|c: char| !c.is_numeric()).parse().ok()
                }
                _ => {}
            }
        }
        reader.take(length).read_to_string(&mut request.body)?;
        self.state().log.push(request.clone());
        Ok(request)
    }

    fn serve(&self, stream: &mut (impl Read + Write)) -> io::Result<()> {
        let request = self.read_request(stream)?;
        let mut state = self.state();
        let mut faults = state.faults.iter();
        let due = faults.position(|(target, _)| request.target.contains(target));
        let fault = due.map(|at| state.faults.remove(at).1);
        let (mut status, mut body) = state.answer(&request);
        let mut headers = match state.auth {
            _ if status != 401 => String::new(),
            Auth::Open => String::new(),
            Auth::Basic => "WWW-Authenticate: Basic realm=\"mock\"\r\n".to_owned(),
            Auth::Token => {
                let scheme = state.tls.as_ref().map_or("http", |_| "https");
                let realm = format!("{scheme}://{}/token", self.address);
                format!("WWW-Authenticate: Bearer realm=\"{realm}\",service=\"mock\"\r\n")
            }
        };
        drop(state);
        match (fault, request.offset) {
            (Some(Fault::Status(code)), _) => (status, body) = (code, Vec::new()),
            (Some(Fault::RetryAfter(seconds)), _) if status == 200 => {
                (status, body, headers) = (429, Vec::new(), format!("Retry-After: {seconds}\r\n"));
            }
            (Some(Fault::Endless), _) => {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
                // Enough for any limit, and still no danger to this machine.
                return (0..4_096).try_for_each(|_| stream.write_all(&[b' '; 64 << 10]));
            }
            (Some(Fault::IgnoreRange), _) => {}
            (_, Some(offset)) if status == 200 => (status, body) = (206, body.split_off(offset)),
            _ => {}
        }
        let length = body.len();
        let head = format!("{headers}Content-Length: {length}\r\nConnection: close");
        stream.write_all(format!("HTTP/1.1 {status} Mock\r\n{head}\r\n\r\n").as_bytes())?;
        if let Some(Fault::Break(sent) | Fault::Stall(sent)) = fault {
            body.truncate(sent);
        }
        stream.write_all(&body)?;
        stream.flush()?;
        if let Some(Fault::Stall(_)) = fault {
            io::copy(stream, &mut io::sink())?;
        }
        Ok(())
    }
}

impl State {
    fn answer(&self, request: &Logged) -> (u16, Vec<u8>) {
        let basic = format!("Basic {}", BASE64_STANDARD.encode(LOGIN));
        let given = request.authorization.as_deref();
        let (path, query) = request
            .target
            .split_once('?')
            .unwrap_or((&request.target, ""));
        if !request.body.is_empty() {
            let form = format!(
                "grant_type=refresh_token&refresh_token={IDENTITY_TOKEN}&client_id=weft&service=mock&scope=repository%3Ashop%2Fweb%3Apull"
            );
            return match path == "/token" && request.body == form {
                true => (200, br#"{"access_token": "granted"}"#.to_vec()),
                false => (401, Vec::new()),
            };
        }
        if path == "/token" {
            return match given {
                None => (200, br#"{"token": "anonymous"}"#.to_vec()),
                Some(login) if login == basic && query.contains("shop%2Fweb%3Apull") => {
                    (200, br#"{"access_token": "granted"}"#.to_vec())
                }
                Some(_) => (401, Vec::new()),
            };
        }
        let is_allowed = match self.auth {
            Auth::Open => true,
            Auth::Basic => given == Some(&basic),
            Auth::Token => given == Some("Bearer granted"),
        };
        let name = path.rsplit('/').next().unwrap();
        let digest = self.tags.get(name).map_or(name, String::as_str);
        match self.content.0.get(digest) {
            _ if path == "/v2/" && self.has_open_root => (200, Vec::new()),
            _ if !is_allowed => (401, Vec::new()),
            _ if path == "/v2/" => (200, Vec::new()),
            Some(bytes) => (200, bytes.clone()),
            None => {
                let body =
                    r#"{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest\nunknown"}]}"#;
                (404, body.into())
            }
        }
    }
}
