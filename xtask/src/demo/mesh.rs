//! The lab and the CLI, as a person would use them, with JSON for answers.

use std::{
    env,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;
use weft_rig::{command::stdout_of, outcome::Outcome, wait::wait};

/// The CLI's machine, which keeps its network whatever is killed.
const DESK: &str = "lead-a";
/// The machines of the leads.
pub(crate) const LEADS: [&str; 3] = ["lead-a", "lead-b", "lead-c"];
/// The machines of the agents.
pub(crate) const AGENTS: [&str; 3] = ["agent-cloud", "agent-fog", "agent-edge"];
/// Time without change after which the mesh counts as settled: several passes of the leader's control loop.
const AT_REST: Duration = Duration::from_millis(1500);
/// The slot of the demo's visitor.
pub(crate) const VISITOR: &str = "shop/bookinfo/visitor/0";
/// The port of all of the shop's services.
pub(crate) const PORT: u16 = 9080;

/// A lab with the product in it; goes down when it is dropped.
#[derive(Debug)]
pub(crate) struct Mesh {
    weft: PathBuf,
    id: String,
    dir: PathBuf,
    stays: bool,
}

impl Mesh {
    /// Makes a lab; it is given up with this process unless it stays.
    pub(crate) fn up(binaries: &Path, options: &[&str], stays: bool) -> Result<Self> {
        let mut command = Command::new(binaries.join("weft"));
        // No test takes the host's ports or pulls through it. Earlier releases would refuse the flag.
        command.envs((!stays).then_some(("WEFT_LAB_ISOLATED", "true")));
        Self::up_by(command, options, stays)
    }

    /// Starts a lab by `command`, a `weft` with the caller's own folder and environment.
    pub(crate) fn up_by(mut command: Command, options: &[&str], stays: bool) -> Result<Self> {
        let weft = PathBuf::from(command.get_program());
        command.args(["lab", "up", "--json"]).args(options);
        command.args((!stays).then(|| format!("--owner={}", std::process::id())));
        let printed: Value = serde_json::from_str(&output(&mut command)?)?;
        let named = |field: &str| {
            let name = printed[field].as_str();
            name.with_context(|| format!("weft lab up said no {field}"))
        };
        Ok(Self {
            id: named("lab")?.to_owned(),
            dir: PathBuf::from(named("dir")?),
            weft,
            stays,
        })
    }

    pub(crate) fn program(&self) -> &Path {
        &self.weft
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// The lab's folder; goes with it.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Copies the logs of leads, agents and nodes to a folder that outlives the lab.
    pub(crate) fn save_logs(&self) -> Result<PathBuf> {
        let (from, to) = (
            self.dir.join("log"),
            crate::build::target().join(format!("logs-{}", self.id)),
        );
        output(Command::new("cp").arg("-r").args([&from, &to]))?;
        Ok(to)
    }

    /// Takes the lab down.
    pub(crate) fn down(mut self) -> Result<()> {
        self.stays = true;
        self.lab("down", &[]).map(drop)
    }

    /// Leaves the lab up; returns the commands that inspect it.
    pub(crate) fn keep(mut self) -> String {
        self.stays = true;
        let ((sudo, weft), id) = (as_typed(&self.weft), &self.id);
        format!(
            "
Lab {id} stays up. Try next:
  {sudo}{weft} lab ui --lab {id}
  {sudo}{weft} lab status --lab {id}
  {sudo}{weft} lab exec --lab {id} {DESK} -- weft get bindings
  {sudo}{weft} lab exec --lab {id} {DESK} -- weft plan --lose fog
  {sudo}{weft} lab down --lab {id}
"
        )
    }

    /// `weft lab VERB --lab ID ARGS`.
    pub(crate) fn lab(&self, verb: &str, args: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.weft);
        output(command.args(["lab", verb, "--lab", &self.id]).args(args))
    }

    /// A command that runs on a machine or in a pod.
    pub(crate) fn command(&self, place: &str, args: &[&str]) -> Command {
        let mut command = Command::new(&self.weft);
        command
            // Stories call their services themselves. Earlier releases would refuse the flag.
            .env("WEFT_NO_TRIAL", "1")
            .args(["lab", "exec", "--lab", &self.id, place, "--"])
            .args(args);
        command
    }

    /// Runs a program on a machine or in a pod and returns its output.
    pub(crate) fn say(&self, place: &str, args: &[&str]) -> Result<String> {
        output(&mut self.command(place, args))
    }

    /// Runs a program on a machine or in a pod that answers with JSON.
    pub(crate) fn exec(&self, place: &str, args: &[&str]) -> Result<Value> {
        let printed = self.say(place, args)?;
        serde_json::from_str(&printed)
            .with_context(|| format!("{} answered no JSON", args.join(" ")))
    }

    /// `weft ARGS -o json`.
    pub(crate) fn cli(&self, args: &[&str]) -> Result<Value> {
        let mut all = vec!["weft"];
        all.extend(args);
        all.extend(["-o", "json"]);
        self.exec(DESK, &all)
    }

    /// Runs `weft ARGS`, which may fail.
    pub(crate) fn attempt(&self, args: &[&str]) -> Result<Outcome> {
        Outcome::of(args, &mut self.command(DESK, &[&["weft"], args].concat()))
    }

    /// The lab's processes, as `weft lab status` lists them.
    pub(crate) fn processes(&self) -> Result<Vec<Value>> {
        let mut status: Value = serde_json::from_str(&self.lab("status", &["--json"])?)?;
        serde_json::from_value(status["processes"].take()).context("the lab lists no processes")
    }

    /// Lists the resources of a kind.
    pub(crate) fn get(&self, kind: &str) -> Result<Vec<Value>> {
        self.list(&["get", kind])
    }

    /// The items that `weft ARGS` lists.
    pub(crate) fn list(&self, args: &[&str]) -> Result<Vec<Value>> {
        let answer = self.cli(args)?;
        let items = answer.get("items").unwrap_or(&answer).as_array().cloned();
        items.with_context(|| format!("weft {} answered {answer}", args.join(" ")))
    }

    /// The bindings as a text table.
    pub(crate) fn bindings_text(&self) -> Result<String> {
        output(&mut self.command(DESK, &["weft", "get", "bindings", "--stale"]))
    }

    /// The page's URL by the VIP of a policy, `family` 4 or 6.
    pub(crate) fn page(&self, policy: &str, family: u8) -> Result<String> {
        let services = self.get("services")?;
        let address = vip(&services, "shop/bookinfo/productpage", policy, family)?;
        Ok(format!("http://{}/productpage", socket(address, PORT)))
    }

    /// The node on which the visitor runs.
    pub(crate) fn visitor_node(&self) -> Result<String> {
        let bindings = self.get("bindings")?;
        let visitor = find(&bindings, "slot", "shop/bookinfo/visitor#0")?;
        Ok(text(visitor, "node").to_owned())
    }

    /// Waits until every instance is ready and nothing has moved or drained for a quiet period. Returns the time taken,
    /// without that period.
    pub(crate) fn settled(&self, within: Duration) -> Result<Duration> {
        let mut rest: Option<(Instant, Vec<Value>)> = None;
        let took = wait("everything is ready and at rest", within, || {
            let found = self.at_rest();
            let Ok(bindings) = &found else {
                rest = None;
                return found.map(drop);
            };
            match &rest {
                Some((since, before)) if before == bindings => {
                    ensure!(since.elapsed() > AT_REST, "it is at rest for a moment only");
                    Ok(())
                }
                _ => {
                    rest = Some((Instant::now(), bindings.clone()));
                    bail!("it came to rest just now")
                }
            }
        })?;
        Ok(took.saturating_sub(AT_REST))
    }

    /// The bindings, if they are all active and ready or completed, and as many as are wanted.
    fn at_rest(&self) -> Result<Vec<Value>> {
        let applications = self.get("applications")?;
        let wanted: u64 = applications
            .iter()
            .filter_map(|app| app["wanted"].as_u64())
            .sum();
        let bindings = self.get("bindings")?;
        let at_rest = |binding: &&Value| {
            text(binding, "state") == "active"
                && matches!(text(binding, "phase"), "ready" | "completed")
        };
        let restless: Vec<String> = bindings
            .iter()
            .filter(|binding| !at_rest(binding))
            .map(|binding| {
                let word = |field: &str| text(binding, field).to_owned();
                let words = ["slot", "state", "phase", "reason"].map(word);
                words.join(" ").trim_end().to_owned()
            })
            .collect();
        let all = bindings.len() as u64;
        ensure!(
            restless.is_empty() && all == wanted,
            "{wanted} instances are wanted, {all} are bound; not at rest: [{}]",
            restless.join("; ")
        );
        Ok(bindings)
    }

    /// Waits until all nodes are ready.
    pub(crate) fn nodes_ready(&self, within: Duration) -> Result<Duration> {
        wait("every node is ready", within, || {
            let nodes = self.get("nodes")?;
            let away = nodes.iter().filter(|node| node["ready"] != true).count();
            ensure!(away == 0, "{away} nodes are not ready");
            Ok(())
        })
    }

    /// Waits until every node has measured its round trips to all others.
    pub(crate) fn round_trips_measured(&self, within: Duration) -> Result<Duration> {
        wait("round trips are measured", within, || {
            let nodes = self.get("nodes")?;
            for node in &nodes {
                let peers = node["rtt_us"].as_object().map_or(0, |it| it.len());
                ensure!(peers + 1 >= nodes.len(), "{} has {peers}", node["name"]);
            }
            Ok(())
        })
    }

    pub(crate) fn leader(&self) -> Result<String> {
        let status = self.cli(&["status"])?;
        ensure!(status["stale"] != true, "no majority of the leads answers");
        let leader = status["leader"].as_str();
        leader.map(str::to_owned).context("there is no leader")
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        if !self.stays
            && let Err(error) = self.lab("down", &[])
        {
            eprintln!("{error:#}");
        }
    }
}

/// A program in the folder `home`, without the caller's contexts, proxies and other variables.
pub(crate) fn at_home(program: &Path, home: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(home).env_clear().env("HOME", home);
    command.env("PATH", env::var_os("PATH").unwrap_or_default());
    command
}

/// The path of an example topology. `["-f", PATH]` are the options of [`Mesh::up`] for it.
pub(crate) fn topology(name: &str) -> String {
    let file = format!("examples/topologies/{name}.yaml");
    crate::build::root().join(file).display().to_string()
}

/// The prefix with which the user becomes root, and a short path to `program`.
pub(super) fn as_typed(program: &Path) -> (&'static str, String) {
    let sudo = env::var_os("SUDO_USER").map_or("", |_| "sudo ");
    let here = env::current_dir().unwrap_or_default();
    let path = Path::new(".").join(program.strip_prefix(here).unwrap_or(program));
    (sudo, path.display().to_string())
}

/// A service's VIP of a policy, `family` 4 or 6.
pub(crate) fn vip(services: &[Value], service: &str, policy: &str, family: u8) -> Result<IpAddr> {
    let found = find(services, "name", service)?;
    let vips = found["vips"].as_array().map_or(&[][..], Vec::as_slice);
    let address = &find(vips, "policy", policy)?[format!("addr{family}")];
    serde_json::from_value(address.clone())
        .with_context(|| format!("{service} has no {policy} IPv{family} address"))
}

/// An address and a port as they stand in a URL.
pub(crate) fn socket(address: IpAddr, port: u16) -> String {
    SocketAddr::new(address, port).to_string()
}

/// The thing whose `field` is `value`.
pub(crate) fn find<'a>(things: &'a [Value], field: &str, value: &str) -> Result<&'a Value> {
    things
        .iter()
        .find(|thing| thing[field] == value)
        .with_context(|| format!("there is none whose {field} is {value}"))
}

/// A field's text; empty where there is none.
pub(crate) fn text<'a>(thing: &'a Value, field: &str) -> &'a str {
    thing[field].as_str().unwrap_or_default()
}

fn output(command: &mut Command) -> Result<String> {
    stdout_of(command).map_err(|error| {
        let args = Vec::from_iter(command.get_args().map(|it| it.to_string_lossy()));
        anyhow!("weft {}: {error:#}", args.join(" "))
    })
}
