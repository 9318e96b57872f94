//! Clients that write, remove and read registers at any lead through the control API.
//!
//! A register is an application with one service, which is named by the value. So a write also takes numbers for
//! addresses and gives others back.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use control_api::http::{Application, Changed, Lead, List};
use http::{Method, Request, StatusCode};
use serde_json::json;
use tokio::time::{sleep, timeout};
use weft_history::{History, RegisterOp, RegisterState};

use crate::{
    host,
    network::{HostId, HostWire, address},
    random::Random,
    trace::Trace,
};

pub(crate) const REGISTERS: u64 = 3;
/// Request timeout; longer than a lead's own wait for a leader.
const PATIENCE: Duration = Duration::from_secs(7);

pub(crate) struct Client {
    pub(crate) number: u64,
    pub(crate) leads: u64,
    pub(crate) wire: Arc<HostWire>,
    pub(crate) history: History,
    pub(crate) random: Random,
    pub(crate) trace: Trace,
}

impl Client {
    /// Does `operations` operations, with pauses of up to `pause`.
    pub(crate) async fn run(mut self, operations: u64, pause: u64) {
        for _ in 0..operations {
            sleep(Duration::from_millis(self.random.within(1, pause))).await;
            let register = self.random.within(0, REGISTERS);
            let lead = self.random.within(0, self.leads);
            match self.random.within(0, 100) {
                0..45 => self.read(register, lead).await,
                45..92 => self.write(register, lead).await,
                _ => self.remove(register, lead).await,
            };
        }
    }

    pub(crate) async fn ask(
        &self,
        lead: u64,
        request: Request<Bytes>,
    ) -> Option<(StatusCode, Bytes)> {
        let to = usize::try_from(lead).expect("there are few leads");
        let answer = timeout(PATIENCE, self.wire.ask(to, request)).await;
        answer.ok()?.ok()
    }

    fn note(&self, register: u64, what: Option<RegisterOp>, status: Option<StatusCode>) {
        let (client, now) = (self.number, self.wire.clock.now());
        let status = status.map_or("no answer".to_owned(), |status| status.to_string());
        self.trace.note(
            now,
            format_args!("client {client} r{register} {what:?} {status}"),
        );
    }

    /// Performs one operation and reports its result.
    async fn act(
        &self,
        (register, lead): (u64, u64),
        deed: RegisterOp,
        request: Request<Bytes>,
        read: impl FnOnce(StatusCode, &Bytes) -> Option<RegisterOp>,
    ) -> bool {
        let operation = self.history.begin(register, deed);
        let answer = self.ask(lead, request).await;
        let status = answer.as_ref().map(|(status, _)| *status);
        let what = answer.and_then(|(status, body)| read(status, &body));
        if let Some(deed) = what {
            self.history.end(operation, deed);
        }
        self.note(register, what, status);
        what.is_some()
    }

    /// Writes a new value; whether it was acknowledged.
    pub(crate) async fn write(&self, register: u64, lead: u64) -> bool {
        let value = self.history.value();
        let goal = format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: r{register} }}\n\
             spec: {{ services: [{{ name: v{value}, command: [x], ports: [{{ name: http, port: 80 }}] }}] }}"
        );
        let request = request(Method::POST, "/v1/applications", goal);
        let deed = RegisterOp::Write(value);
        let read = |status, _: &Bytes| (status == StatusCode::OK).then_some(deed);
        self.act((register, lead), deed, request, read).await
    }

    async fn remove(&self, register: u64, lead: u64) -> bool {
        let path = format!("/v1/applications/default/r{register}");
        let request = request(Method::DELETE, &path, String::new());
        let read = |status, body: &Bytes| match status {
            StatusCode::OK => {
                let changed: Changed = serde_json::from_slice(body).expect("the API says so");
                assert!(changed.changed, "a deletion that changed nothing");
                Some(RegisterOp::Remove)
            }
            StatusCode::NOT_FOUND => Some(RegisterOp::Miss),
            _ => None,
        };
        self.act((register, lead), RegisterOp::Remove, request, read)
            .await
    }

    /// Reads a register; whether there was an answer.
    pub(crate) async fn read(&self, register: u64, lead: u64) -> bool {
        let request = request(Method::GET, "/v1/applications", String::new());
        let read = |status, body: &Bytes| {
            let list: List<Application> = match status {
                StatusCode::OK => serde_json::from_slice(body).expect("the API says so"),
                _ => return None,
            };
            Some(RegisterOp::Read(shown(&list, register)))
        };
        self.act((register, lead), RegisterOp::Look, request, read)
            .await
    }
}

/// A client that varies the lead it calls.
pub(crate) struct Caller {
    pub(crate) leads: u64,
    pub(crate) wire: Arc<HostWire>,
    pub(crate) random: Random,
    pub(crate) trace: Trace,
}

impl Caller {
    /// Returns the response body on success.
    pub(crate) async fn ask(&mut self, what: &str, request: Request<Bytes>) -> Option<Bytes> {
        let lead = usize::try_from(self.random.within(0, self.leads)).expect("they are few");
        let answer = timeout(PATIENCE, self.wire.ask(lead, request)).await;
        let answer = answer.ok().and_then(Result::ok);
        let status = answer.as_ref().map(|(status, _)| *status);
        let now = self.wire.clock.now();
        self.trace
            .note(now, format_args!("{what} at {lead}: {status:?}"));
        let (status, body) = answer?;
        (status == StatusCode::OK).then_some(body)
    }
}

/// A client that updates and migrates an application, and drains clusters.
pub(crate) struct Owner {
    pub(crate) caller: Caller,
    pub(crate) clusters: usize,
}

impl Owner {
    /// Makes the application, and then changes something every now and then until `end`.
    pub(crate) async fn run(mut self, end: u64) {
        let mut version = 0;
        while !self.apply(version).await {}
        while self.caller.wire.clock.now() < end {
            let pause = self.caller.random.within(500, 12_000);
            sleep(Duration::from_millis(pause)).await;
            match self.caller.random.within(0, 10) {
                0..4 => {
                    version += 1;
                    self.apply(version).await;
                }
                4..8 => self.migrate().await,
                _ => self.drain().await,
            }
        }
    }

    async fn apply(&mut self, version: u64) -> bool {
        let replicas = self.caller.random.within(1, 4);
        let members = self.caller.random.within(1, 3);
        let volumes = "volumes: [{ name: data, mountPath: /data }]";
        let goal = format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: shop }}\nspec:\n  services:\n\
             \x20   - {{ name: front, command: [x], replicas: {replicas}, env: {{ V: \"{version}\" }}, \
             requests: {{ cpu: 100m, memory: 64Mi }}, ports: [{{ name: http, port: 80 }}] }}\n\
             \x20   - {{ name: store, command: [x], writers: one, requests: {{ cpu: 100m, memory: 64Mi }}, \
             ports: [{{ name: http, port: 80 }}] }}\n\
             \x20   - {{ name: ledger, command: [x], writers: one, {volumes}, ports: [{{ name: http, port: 80 }}] }}\n\
             \x20   - {{ name: quorum, command: [x], replicas: {members}, env: {{ V: \"{version}\" }}, {volumes}, \
             policies: [balanced, instance], ports: [{{ name: http, port: 80 }}] }}\n\
             \x20 links:\n    - {{ from: front, to: store }}\n    - {{ from: store, to: front }}\n\
             \x20   - {{ from: quorum, to: quorum }}\n"
        );
        let request = request(Method::POST, "/v1/applications", goal);
        self.caller.ask("owner: apply", request).await.is_some()
    }

    async fn migrate(&mut self) {
        let random = &mut self.caller.random;
        let service = *random.pick(&["front", "front", "store", "store", "ledger", "quorum"]);
        let to = random.within(0, self.clusters as u64);
        let body = format!(r#"{{"slot":"default/shop/{service}#0","to":"cluster{to}"}}"#);
        let request = json_post("/v1/migrations", body);
        self.caller.ask("owner: migrate", request).await;
    }

    /// Drains a cluster for a while. The slots whose volumes are there wait for the end of that.
    async fn drain(&mut self) {
        let cluster = self.caller.random.within(0, self.clusters as u64);
        let path = format!("/v1/clusters/cluster{cluster}/drain");
        let ask = |method| request(method, &path, String::new());
        self.caller.ask("owner: drain", ask(Method::POST)).await;
        loop {
            let pause = self.caller.random.within(500, 8_000);
            sleep(Duration::from_millis(pause)).await;
            if self
                .caller
                .ask("owner: undrain", ask(Method::DELETE))
                .await
                .is_some()
            {
                return;
            }
        }
    }
}

/// A client that replaces a lead with corrupt data.
pub(crate) struct Admin(pub(crate) Caller);

impl Admin {
    /// Asks until the group knows a newer member of the name of the lead on `host`.
    pub(crate) async fn replace(mut self, host: HostId) {
        let name = host::name(host);
        let body = json!({ "name": name, "address": address(host), "replaces": name });
        let mut damaged = None;
        loop {
            let pause = self.0.random.within(100, 500);
            sleep(Duration::from_millis(pause)).await;
            let list = request(Method::GET, "/v1/leads?consistent=true", String::new());
            let Some(list) = self.0.ask("admin: list", list).await else {
                continue;
            };
            let list: List<Lead> = serde_json::from_slice(&list).expect("the API says so");
            let known = list.items.iter().filter(|it| it.name == name);
            let newest = known.map(|lead| lead.id).max();
            if newest > *damaged.get_or_insert(newest) {
                return;
            }
            let replace = json_post("/v1/leads", body.to_string());
            self.0.ask("admin: replace", replace).await;
        }
    }
}

pub(crate) fn json_post(path: &str, json: String) -> Request<Bytes> {
    let mut request = request(Method::POST, path, json);
    let json = http::HeaderValue::from_static("application/json");
    request.headers_mut().insert("content-type", json);
    request
}

pub(crate) fn request(method: Method, path: &str, body: String) -> Request<Bytes> {
    Request::builder()
        .method(method)
        .uri(path)
        .body(Bytes::from(body))
        .expect("the parts are valid")
}

fn shown(list: &List<Application>, register: u64) -> RegisterState {
    let name = format!("default/r{register}");
    let application = list.items.iter().find(|it| it.name == name)?;
    let service = application.services.first()?;
    let (_, value) = service.rsplit_once("/v")?;
    Some((
        value.parse().expect("clients write numbers"),
        application.generation,
    ))
}
