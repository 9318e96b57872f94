//! `weft logs` and `weft exec`.

use std::{
    io::{self, Read, Write, stderr, stdin, stdout},
    str::FromStr,
    sync::Arc,
    thread,
    time::Duration,
};

use ::http::StatusCode;
use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use control_api::{
    call::{CHUNK, ExecQuery, Frame, Frames},
    fleet::Fleet,
    http::{Binding, List},
};
use control_model::{
    name::{AppName, NameError, ServiceName},
    text::{listed, printable, shortened},
};
use netmanager_api::dial::HostPort;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    task::JoinSet,
    time::timeout,
};
use weft_lead::dial::{DialError, Lines, dial_for_call, talk};

pub(super) use self::transfer::upload;
pub(crate) use self::{port_forward::PortForward, transfer::Cp};
use crate::client::{ApiRequest, Leads, RESPONSE_TIMEOUT, Refused, RequestAuth, runtime};

mod port_forward;
mod transfer;

/// Chunks buffered for a slow lead.
const QUEUE: usize = 8;
/// Limit of instances followed at once; equal to a lead's limit.
const MAX_FOLLOWED: usize = 64;

/// Selects a service's instances: all, one slot, or one epoch of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    service: ServiceName,
    instance: Option<u32>,
    epoch: Option<u64>,
}

impl FromStr for Target {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let form = || {
            let form = "namespace/application/service, with /INSTANCE or /INSTANCE@EPOCH for one";
            NameError::Form(text.to_owned(), form)
        };
        let (service, rest) = match text.rsplit_once(['#', '/']) {
            Some((service, rest)) if text.contains('#') || service.matches('/').count() == 2 => {
                (service, Some(rest))
            }
            _ => (text, None),
        };
        let (instance, epoch) = match rest.map(|rest| rest.split_once('@').ok_or(rest)) {
            None => (None, None),
            Some(Err(instance)) => (Some(instance), None),
            Some(Ok((instance, epoch))) => (Some(instance), Some(epoch)),
        };
        let instance = instance.map(|it| it.parse().map_err(|_| form()));
        let epoch = epoch.map(|it| it.parse().map_err(|_| form()));
        Ok(Self {
            service: service.parse()?,
            instance: instance.transpose()?,
            epoch: epoch.transpose()?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Instance {
    number: u32,
    epoch: u64,
    is_active: bool,
    is_ready: bool,
}

impl Instance {
    fn of(binding: &Binding) -> Option<Self> {
        let (_, number) = binding.slot.split_once('#')?;
        Some(Self {
            number: number.parse().ok()?,
            epoch: binding.epoch,
            is_active: binding.state == "active",
            is_ready: binding.phase == "ready",
        })
    }
}

/// A responsive lead and the credentials for it.
#[derive(Clone)]
struct CallRoute {
    lead: HostPort,
    proof: Arc<RequestAuth>,
}

impl Target {
    /// Resolves the target to instances, and returns the lead that answered.
    async fn find(&self, leads: &Leads) -> anyhow::Result<(CallRoute, Vec<Instance>)> {
        let proof = leads.proof()?;
        let path = format!("/v1/services/{}/instances", self.service);
        let (lead, answer) = leads.in_turn(&proof, &ApiRequest::get(&path)).await?;
        let list: List<Binding> = serde_json::from_slice(&answer).context(
            "failed to parse the lead's response: check that its version matches this command's",
        )?;
        let is_meant = |it: &Instance| {
            self.instance.is_none_or(|number| number == it.number)
                && self.epoch.is_none_or(|epoch| epoch == it.epoch)
        };
        let found = list.items.iter().filter_map(Instance::of);
        let way = CallRoute {
            lead,
            proof: proof.into(),
        };
        Ok((way, found.filter(is_meant).collect()))
    }
}

impl CallRoute {
    /// Sends a request with a streaming body; returns once the response begins.
    async fn open(
        &self,
        ask: &ApiRequest<'_>,
        body: Option<mpsc::Receiver<Bytes>>,
    ) -> anyhow::Result<Lines> {
        let body = body.unwrap_or_else(|| mpsc::channel(1).1);
        let request = self.proof.request(ask)?.map(|_| body);
        let answer = talk(dial_for_call(self.proof.tls.clone(), &self.lead), request);
        let answer = timeout(RESPONSE_TIMEOUT, answer).await;
        let answer = answer
            .map_err(|_| anyhow!("lead {}: no answer within {RESPONSE_TIMEOUT:?}", self.lead))?;
        let (status, mut answer) = answer
            .map_err(|error| anyhow!("lead {}: {}", self.lead, anyhow!(error).root_cause()))?;
        if status == StatusCode::OK {
            return Ok(answer);
        }
        let problem = answer.next().await.ok().flatten();
        Err(Refused::new(&problem.unwrap_or_default()).into())
    }
}

/// Shows what the instances of a service write to standard output and standard error.
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// namespace/application/service, with /INSTANCE or /INSTANCE@EPOCH to select one instance; see weft get bindings. A fleet's service stands for all its sites.
    #[arg(value_name = "SERVICE[/INSTANCE]")]
    target: Target,
    /// Stream new output until the instances end.
    #[arg(short, long)]
    follow: bool,
    /// Show the output of the previous instance of the same replica.
    #[arg(long, conflicts_with = "follow")]
    previous: bool,
    /// Show only this many final lines of each instance.
    #[arg(long, value_name = "LINES")]
    tail: Option<u64>,
    #[command(flatten)]
    leads: Leads,
}

impl Logs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let runtime = runtime()?;
        let readers = match runtime.block_on(self.readers(&self.target, "")) {
            Ok(readers) => readers,
            Err(error) => {
                let fleet = super::fleet::instead(&self.leads, &self.target.service.app(), error)?;
                runtime.block_on(self.readers_of_fleet(fleet))?
            }
        };
        runtime.block_on(self.print(readers))
    }

    async fn readers_of_fleet(&self, fleet: Fleet) -> anyhow::Result<Vec<Reader>> {
        let sites = fleet.sites.iter().filter(|it| it.revision.is_some());
        let (offline, online): (Vec<_>, Vec<_>) = sites.partition(|it| it.state == "offline");
        if !offline.is_empty() {
            eprintln!(
                "note: these sites are offline: {}",
                listed(offline.iter().map(|it| &*it.cluster))
            );
        }
        let (mut readers, mut refusal) = (Vec::new(), None);
        for site in online {
            let service = site
                .application
                .parse::<AppName>()?
                .service(&self.target.service.service);
            match self
                .readers(
                    &Target {
                        service,
                        ..self.target
                    },
                    &format!("{}/", site.cluster),
                )
                .await
            {
                // Its revision may lack the service.
                Err(error) if error.is::<Refused>() => refusal = Some(error),
                found => readers.extend(found?),
            }
        }
        refusal
            .filter(|_| readers.is_empty())
            .map_or(Ok(readers), Err)
    }

    /// One for each instance that is meant. `site` begins its lines.
    async fn readers(&self, target: &Target, site: &str) -> anyhow::Result<Vec<Reader>> {
        let (way, found) = target.find(&self.leads).await?;
        let mut query = format!("follow={}&previous={}", self.follow, self.previous);
        if let Some(tail) = self.tail {
            query += &format!("&tail={tail}");
        }
        let (service, name) = (&target.service, &target.service.service);
        let reader = |number: u32, epoch: Option<u64>, prefix: String| {
            let epoch = epoch.map_or_else(String::new, |epoch| format!("&epoch={epoch}"));
            Reader {
                way: way.clone(),
                path: format!("/v1/logs/{service}/{number}?{query}{epoch}"),
                prefix,
            }
        };
        if let Some(number) = target.instance {
            let life = found.iter().find(|it| it.is_active).or(found.last());
            // If the epoch is unknown, the lead explains why.
            let epoch = life.map(|it| it.epoch).or(target.epoch);
            let prefix = (!site.is_empty()).then(|| format!("{site}{name}#{number} | "));
            return Ok(vec![reader(number, epoch, prefix.unwrap_or_default())]);
        }
        let readers = found.iter().map(|it| {
            let (number, epoch) = (it.number, it.epoch);
            let is_alone = found.iter().filter(|other| other.number == number).count() == 1;
            let prefix = match is_alone {
                true => format!("{site}{name}#{number} | "),
                false => format!("{site}{name}#{number}@{epoch} | "),
            };
            reader(number, Some(epoch), prefix)
        });
        Ok(readers.collect())
    }

    async fn print(&self, mut found: Vec<Reader>) -> anyhow::Result<()> {
        let service = &self.target.service;
        if found.is_empty() {
            bail!("{service} has no running instance: weft explain {service} shows why");
        }
        if let Some(only) = found.pop_if(|it| it.prefix.is_empty()) {
            return only.print().await;
        }
        let count = found.len();
        if self.follow && count > MAX_FOLLOWED {
            bail!(
                "{service} has {count} instances, and {MAX_FOLLOWED} can be followed at once: name one, as in {service}#0, or one member of a fleet"
            );
        }
        let (mut failed, mut following) = (0, JoinSet::new());
        for reader in found {
            if self.follow {
                following.spawn(reader.try_print());
            } else {
                failed += usize::from(!reader.try_print().await);
            }
        }
        while let Some(printed) = following.join_next().await {
            failed += usize::from(!printed?);
        }
        if failed > 0 {
            bail!("the logs of {failed} of {count} instances are incomplete");
        }
        Ok(())
    }
}

/// The end of a slot's log, fit for an error message.
pub(crate) async fn last_lines(leads: &Leads, slot: &str) -> anyhow::Result<Vec<String>> {
    const LINES: usize = 10;
    const MAX_LINE_BYTES: usize = 500;
    const READ_TIMEOUT: Duration = Duration::from_secs(3);
    let target: Target = slot.parse()?;
    let read = async {
        let (way, _) = target.find(leads).await?;
        let number = target.instance.unwrap_or(0);
        let path = format!("/v1/logs/{}/{number}?tail={LINES}", target.service);
        let mut answer = way.open(&ApiRequest::get(&path), None).await?;
        let mut lines = Vec::new();
        while lines.len() < LINES
            && let Some(line) = answer.next().await.map_err(broke_off)?
        {
            let line = String::from_utf8_lossy(&line);
            lines.push(printable(&shortened(line.trim_end(), MAX_LINE_BYTES)).into_owned());
        }
        Ok(lines)
    };
    timeout(READ_TIMEOUT, read).await?
}

/// The error for a truncated response.
fn broke_off(error: DialError) -> anyhow::Error {
    anyhow!(
        "the stream from the lead was interrupted: {}; check what the command has done, and repeat it",
        anyhow!(error).root_cause()
    )
}

/// Prints one instance's log.
struct Reader {
    way: CallRoute,
    path: String,
    /// Printed before each line.
    prefix: String,
}

impl Reader {
    /// Prints any error; returns whether it succeeded.
    async fn try_print(self) -> bool {
        let printed = self.print().await;
        printed
            .inspect_err(|error| eprintln!("{}{error:#}", self.prefix))
            .is_ok()
    }

    async fn print(&self) -> anyhow::Result<()> {
        let mut answer = self.way.open(&ApiRequest::get(&self.path), None).await?;
        loop {
            let text: Option<Bytes> = match self.prefix.is_empty() {
                true => answer.part().await.map_err(broke_off)?,
                false => answer.next().await.map_err(broke_off)?.map(|line: Bytes| {
                    let parts: [&[u8]; 3] = [self.prefix.as_bytes(), &line, b"\n"];
                    Bytes::from(parts.concat())
                }),
            };
            let Some(text) = text else { return Ok(()) };
            let mut out = stdout().lock();
            match out.write_all(&text).and_then(|()| out.flush()) {
                // The reader closed the pipe.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => {
                    written.context("failed to write the output received from the instance")?
                }
            }
        }
    }
}

/// Runs a command inside an instance, as its user and with its environment; ends with the command's exit code.
#[derive(Debug, Args)]
pub(crate) struct Exec {
    /// namespace/application/service, with /INSTANCE to select one instance.
    #[arg(value_name = "SERVICE[/INSTANCE]")]
    target: Target,
    /// Give the command a terminal.
    #[arg(short, long)]
    tty: bool,
    /// Accepted for kubectl compatibility; standard input is always forwarded.
    #[arg(short = 'i', long = "stdin", hide = true)]
    _stdin: bool,
    /// The program and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
    #[command(flatten)]
    leads: Leads,
}

impl Exec {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let code = runtime()?.block_on(self.talk())?;
        // Exit with the command's code now: a thread may still be reading standard input.
        std::process::exit(code)
    }

    async fn talk(self) -> anyhow::Result<i32> {
        let terminal = match self.tty {
            true => Some(window().context("standard input is not a terminal: omit --tty")?),
            false => None,
        };
        let (answer, to) = self
            .target
            .exec(&self.leads, self.command, terminal)
            .await?;
        let _raw = terminal.map(|_| Raw::new()).transpose()?;
        if terminal.is_some() {
            tokio::spawn(follow_size(to.clone()));
        }
        thread::spawn(move || pass_input(stdin(), &to));
        pass_output(answer, &mut stdout(), &mut stderr()).await
    }
}

impl Target {
    /// Starts a command in the best instance. Returns the response, and the sender of the command's input.
    async fn exec(
        &self,
        leads: &Leads,
        command: Vec<String>,
        terminal: Option<(u16, u16)>,
    ) -> anyhow::Result<(Lines, mpsc::Sender<Bytes>)> {
        let (way, mut found) = self.find(leads).await?;
        found.sort_by_key(|it| (!it.is_active, !it.is_ready, it.number));
        let first = found.first();
        let number = self.instance.or(first.map(|it| it.number));
        let query = ExecQuery {
            epoch: first.map(|it| it.epoch).or(self.epoch),
            command,
            terminal,
        };
        let mut head = serde_json::to_vec(&query)?;
        head.push(b'\n');
        let (to, body) = mpsc::channel(QUEUE);
        to.send(head.into()).await?;
        let path = format!("/v1/exec/{}/{}", self.service, number.unwrap_or(0));
        let ask = ApiRequest::call(&path);
        Ok((way.open(&ask, Some(body)).await?, to))
    }
}

async fn next_frame(answer: &mut Lines, frames: &mut Frames) -> anyhow::Result<Frame> {
    loop {
        match frames.take()? {
            Some(Frame::Refused(problem)) => bail!("{}", problem.error),
            Some(frame) => return Ok(frame),
            None => {}
        }
        let part = answer.part().await.map_err(broke_off)?;
        frames.push(&part.context("the lead closed the connection before the command exited; check what it has done before you repeat it")?);
    }
}

/// Returns the command's exit code.
async fn pass_output(
    mut answer: Lines,
    output: &mut impl Write,
    errors: &mut impl Write,
) -> anyhow::Result<i32> {
    let mut frames = Frames::default();
    loop {
        match next_frame(&mut answer, &mut frames).await? {
            Frame::Output(text) => write(output, &text)?,
            Frame::Errors(text) => write(errors, &text)?,
            Frame::Ended(code) => return Ok(code),
            _ => {}
        }
    }
}

fn write(out: &mut impl Write, text: &[u8]) -> anyhow::Result<()> {
    let written = out.write_all(text).and_then(|()| out.flush());
    written.context("failed to write the output received from the instance")
}

/// Passes `input` on, until it or the call ends.
fn pass_input(mut input: impl Read, to: &mpsc::Sender<Bytes>) {
    let mut text = vec![0; CHUNK];
    loop {
        let frame = match input.read(&mut text) {
            Ok(read @ 1..) => Frame::Input(Bytes::copy_from_slice(&text[..read])),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => Frame::InputEnds,
        };
        let is_over = frame == Frame::InputEnds;
        if to.blocking_send(frame.to_bytes()).is_err() || is_over {
            return;
        }
    }
}

/// The rows and columns of the terminal that is standard input.
fn window() -> io::Result<(u16, u16)> {
    let size = tcgetwinsize(stdin())?;
    Ok((size.ws_row, size.ws_col))
}

/// Sends every change of the terminal's size.
async fn follow_size(to: mpsc::Sender<Bytes>) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else {
        return;
    };
    while changes.recv().await.is_some() {
        if let Ok((rows, columns)) = window()
            && to
                .send(Frame::Size(rows, columns).to_bytes())
                .await
                .is_err()
        {
            return;
        }
    }
}

/// Keeps the terminal in raw mode until dropped.
struct Raw(Termios);

impl Raw {
    fn new() -> io::Result<Self> {
        let before = tcgetattr(stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // `drop` cannot report an error.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_are_named_by_their_service_slot_and_epoch() {
        let of = |text: &str| text.parse::<Target>().map(|it| (it.instance, it.epoch));
        assert_eq!(of("shop/front/web"), Ok((None, None)));
        assert_eq!(of("shop/front/web#2"), Ok((Some(2), None)));
        assert_eq!(of("shop/front/web/2"), Ok((Some(2), None)));
        assert_eq!(of("shop/front/web#2@41"), Ok((Some(2), Some(41))));
        for bad in [
            "web",
            "shop/front/web#",
            "shop/front/web#x",
            "shop/front/web#1@",
            "a/b/c@1",
        ] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}
