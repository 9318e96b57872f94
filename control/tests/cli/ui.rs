//! `weft ui` in front of three leads, as a browser uses it.

use std::{
    io::{BufRead, BufReader, Lines, Read, Write},
    net::TcpStream,
    process::{ChildStdout, Command, Stdio},
    time::Instant,
};

use serde_json::{Value, json};
use weft_rig::command::{Process, run};

use crate::{GOAL, LIMIT, Leads, NAMES, refused};

const PAGE: &str = "X-Weft-Console: 1\r\n";

struct Ui {
    _process: Process,
    links: Lines<BufReader<ChildStdout>>,
    address: String,
}

impl Ui {
    /// Starts the leads, and a console that is given only the first one's address.
    fn start() -> (Leads, Self) {
        let leads = Leads::started();
        leads.apply("one", "first");
        let mut ui = leads.weft(&["ui", "--no-open", "--credentials", "user-ann"]);
        ui.arg(format!("--lead={}", leads.addresses[0]));
        let mut process = Process::spawn(ui.stdout(Stdio::piped())).unwrap();
        let ui = Self {
            links: BufReader::new(process.stdout.take().unwrap()).lines(),
            address: String::new(),
            _process: process,
        };
        (leads, ui)
    }

    /// The body that logs in with the next printed link.
    fn next_login(&mut self) -> String {
        let link = self.links.next().unwrap().unwrap();
        let (origin, code) = link.split_once("/ui/#login=").unwrap();
        self.address = origin.strip_prefix("http://").unwrap().to_owned();
        json!({ "token": code }).to_string()
    }

    /// Returns the header lines of the cookie and of the key.
    fn log_in(&self, login: &str) -> [String; 2] {
        let (status, head, body) = self.send("POST /auth/session", PAGE, login);
        assert_eq!(status, 200, "{body}");
        assert!(head.contains("HttpOnly; SameSite=Strict"), "{head}");
        let (cookie, _) = header(&head, "set-cookie: ").split_once(';').unwrap();
        [
            format!("Cookie: {cookie}\r\n"),
            format!("X-Weft-Console: {}\r\n", field(&body, "key")),
        ]
    }

    /// Returns the status, head and body.
    fn send(&self, line: &str, headers: &str, body: &str) -> (u16, String, String) {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let mut request = format!("{line} HTTP/1.0\r\n{headers}");
        if !headers.contains("Host:") {
            request += &format!("Host: {}\r\n", self.address);
        }
        request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), head.into(), body.into())
    }
}

fn header<'a>(head: &'a str, prefix: &str) -> &'a str {
    head.lines().find_map(|it| it.strip_prefix(prefix)).unwrap()
}

fn field(body: &str, name: &str) -> String {
    let json: Value = serde_json::from_str(body).unwrap();
    json[name].as_str().expect(body).to_owned()
}

#[test]
fn a_link_logs_in_once_and_only_the_page_itself_uses_the_session() {
    let (_leads, mut ui) = Ui::start();
    let login = ui.next_login();
    let (_, head, page) = ui.send("GET /ui/any/view", "", "");
    assert!(head.contains("default-src 'none'"), "{head}");
    assert!(page.contains("console.js"), "{page}");
    let cached = format!("If-None-Match: {}\r\n", header(&head, "etag: "));
    assert_eq!(ui.send("GET /ui", &cached, "").0, 304);
    assert_eq!(ui.send("POST /auth/session", "", &login).0, 403);
    let [cookie, key] = ui.log_in(&login);
    assert_eq!(ui.send("POST /auth/session", PAGE, &login).0, 401);
    let login = ui.next_login();
    let [_, other_key] = ui.log_in(&login);

    let session = format!("{cookie}{key}");
    for (headers, want) in [
        (format!("{session}Origin: http://{}\r\n", ui.address), 200),
        (format!("{session}Origin: http://127.0.0.1:1\r\n"), 403),
        (format!("{session}Host: other.example\r\n"), 403),
        (format!("{cookie}{other_key}"), 401),
        (cookie, 401),
        (key, 401),
    ] {
        let (status, _, body) = ui.send("GET /v1/whoami", &headers, "");
        assert_eq!(
            (status, body.contains("\"ann\"")),
            (want, want == 200),
            "{headers}"
        );
    }
    assert_eq!(ui.send("DELETE /auth/session", &session, "").0, 204);
    assert_eq!(ui.send("GET /v1/whoami", &session, "").0, 401);
}

#[test]
fn the_console_leaves_a_silent_and_a_dead_lead_for_members_that_it_was_not_given() {
    let (mut leads, mut ui) = Ui::start();
    let login = ui.next_login();
    let session = ui.log_in(&login).concat();
    let serving = || field(&ui.send("GET /v1/status", &session, "").2, "lead");
    let index = |name: &str| NAMES.iter().position(|it| *it == name).unwrap();

    let first = serving();
    let stop = format!("kill -STOP {}", leads.pids()[index(&first)]);
    run(Command::new("sh").args(["-c", &stop])).unwrap();
    let stopped = Instant::now();
    let change = format!("{session}Idempotency-Key: second\r\n");
    let (_, _, body) = ui.send(
        "POST /v1/applications",
        &change,
        &GOAL.replace("NAME", "two"),
    );
    assert!(
        body.contains("created"),
        "after {:?}: {body}",
        stopped.elapsed()
    );

    let second = serving();
    leads.group.kill(index(&second));
    assert!(![first, second].contains(&serving()));

    leads.kill();
    let (status, _, body) = ui.send("GET /v1/status", &session, "");
    assert_eq!(status, 503);
    assert!(
        field(&body, "error").starts_with("no lead served"),
        "{body}"
    );
    let lead = leads.addresses[0].to_string();
    let again = [
        "ui",
        "--no-open",
        "--credentials",
        "user-ann",
        "--lead",
        &lead,
    ];
    let (code, error) = refused(leads.dir.path(), &again);
    assert!(code == 1 && error.contains(&lead), "{error}");
}
