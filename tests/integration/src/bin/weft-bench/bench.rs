//! The benchmarks by name, with their baselines and gates.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use rustix::process::{Resource, getrlimit, setrlimit};
use weft_testkit::steal::CpuTime;

use crate::{
    admission,
    agents::{Agents, console::Console},
    awake::IdleLoops,
    balance::{self, Balance},
    case::{self, Case},
    control::{self, Control},
    figures::{Figures, Series},
    gate::{self, Gate},
    load::{Family, Metric},
    loss::Loss,
    report::{Report, load_average},
    rounds::{ProfiledCase, Rounds},
    soak::{self, Soak},
    statistics::{self, BpfStatsGuard, PROGRAMS},
    table,
    tunnel::{self, published},
};

/// Minimum number of rounds for a meaningful confidence interval.
const FEWEST: u32 = 15;

/// Default duration of each load in a round.
const LOAD: Duration = Duration::from_millis(250);

/// Duration of each load in a round with `--smoke`.
const SMOKE_LOAD: Duration = Duration::from_millis(20);

/// The metrics of `tunnel` that are compared with the plain tunnel alone, and not with wireguard-go.
const PLAIN_ONLY: [Metric; 1] = [Metric::RequestResponse];

/// The metrics of `tunnel` that fill its queues.
const STREAMS: [Metric; 6] = [
    Metric::Throughput,
    Metric::Streams,
    Metric::CpuPerGb,
    Metric::Datagrams,
    Metric::Video,
    Metric::Trains,
];

/// Measures Weft beside its peers.
#[derive(Debug, Parser)]
#[command(name = "weft-bench")]
pub(crate) struct Bench {
    #[command(subcommand)]
    name: Name,
    /// The folder of the product's binaries.
    #[arg(long, global = true, default_value = ".")]
    binaries: PathBuf,
    /// Description of the machine, for the report.
    #[arg(long, global = true, default_value = "unknown")]
    machine: String,
    /// Interleaved rounds, at least 15.
    #[arg(long, global = true, default_value_t = FEWEST)]
    rounds: u32,
    /// Duration of each load in a round, milliseconds: 250, for `control` 2,000, for `soak` 60,000.
    #[arg(long, global = true)]
    millis: Option<u64>,
    /// Only these metrics; all by default.
    #[arg(long, global = true, value_enum)]
    metric: Vec<Metric>,
    /// One JSON object instead of a table.
    #[arg(long, global = true)]
    json: bool,
    /// Fail if a gate is missed.
    #[arg(long, global = true)]
    gate: bool,
    /// Shows only that the benchmark works: one round of short loads, a small table, and no gates.
    #[arg(long, global = true)]
    smoke: bool,
}

#[derive(Debug, Subcommand)]
enum Name {
    /// A VIP on one node, and the admission of connections from another.
    Vip,
    /// A backend in distress, with plain HTTP, TLS, kept connections and three calling nodes.
    Balance(Balance),
    /// Nanoseconds per packet of each program.
    Datapath,
    /// A VIP on another node.
    Tunnel {
        /// The program to compare with; only `--smoke` does without.
        #[arg(long, value_name = "FILE")]
        wireguard_go: Option<PathBuf>,
        /// The folder with an older version's `weft-netmanager`, to compare with too.
        #[arg(long, value_name = "DIR")]
        older: Option<PathBuf>,
        /// The program to compare a published port with.
        #[arg(long, value_name = "FILE", default_value = "haproxy")]
        haproxy: PathBuf,
    },
    /// 10,000 services with 100,000 backends: load time and memory.
    Table,
    /// Changes acknowledged by three leads, and what a lost leader costs.
    Control(Control),
    /// Many agents on three leads: fan-out and propagation time of one endpoint change.
    Agents(Agents),
    /// Time to rebind the instances of clusters that go silent.
    Loss(Loss),
    /// An hour of constant load on three leads, to detect resource growth.
    Soak(Soak),
    /// Runs a command as an admin of a large simulated mesh, after timing the routes that the console polls.
    Console(Console),
}

impl Name {
    /// Whether the loads are pinned to CPUs.
    fn is_pinned(&self) -> bool {
        match self {
            Self::Vip | Self::Datapath | Self::Tunnel { .. } | Self::Table => true,
            Self::Balance(_)
            | Self::Control(_)
            | Self::Agents(_)
            | Self::Loss(_)
            | Self::Soak(_)
            | Self::Console(_) => false,
        }
    }
}

/// The figures, each series' baseline, and the gates.
struct BenchResult {
    figures: Figures,
    reference: fn(Series) -> Series,
    gates: &'static [Gate],
    /// Further details of the machine.
    place: String,
}

impl BenchResult {
    /// A result without a baseline.
    fn alone(figures: Figures, gates: &'static [Gate], place: &str) -> Self {
        Self {
            figures,
            reference: |series| Series { case: "", ..series },
            gates,
            place: format!(", {place}"),
        }
    }
}

impl Bench {
    pub(crate) fn run(mut self) -> Result<ExitCode> {
        ensure!(
            self.rounds >= FEWEST,
            "--rounds {}: an interval needs at least {FEWEST}",
            self.rounds
        );
        if self.smoke {
            ensure!(!self.gate, "--smoke has no gates: leave out --gate");
            self.rounds = 1;
        }
        // Some loads exceed the usual 1,024 descriptors.
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).context("failed to raise the limit of open files")?;
        let (load, time) = (load_average(), CpuTime::now()?);
        let keeps_awake = self.name.is_pinned() && !self.smoke;
        let _awake = keeps_awake.then(IdleLoops::keep).transpose()?;
        let measured = match &self.name {
            Name::Vip => self.vip()?,
            Name::Balance(balance) => self.balance(balance)?,
            Name::Datapath => self.datapath()?,
            Name::Tunnel {
                wireguard_go,
                older,
                haproxy,
            } => self.tunnel(wireguard_go.as_deref(), older.as_deref(), haproxy)?,
            Name::Table => self.table()?,
            Name::Control(control) => self.control(control)?,
            Name::Agents(agents) => self.agents(agents)?,
            Name::Loss(loss) => self.loss(loss)?,
            Name::Soak(soak) => self.soak(soak)?,
            Name::Console(console) => return console.run(&self.binaries),
        };
        let gates: &[Gate] = if self.smoke { &[] } else { measured.gates };
        let report = Report {
            bench: match self.name {
                Name::Vip => "vip",
                Name::Balance(_) => "balance",
                Name::Datapath => "datapath",
                Name::Tunnel { .. } => "tunnel",
                Name::Table => "table",
                Name::Control(_) => "control",
                Name::Agents(_) => "agents",
                Name::Loss(_) => "loss",
                Name::Soak(_) => "soak",
                Name::Console(_) => "console",
            },
            machine: format!(
                "{}{}, load average {load} before, {:.1} % of the time stolen by its host",
                self.machine,
                measured.place,
                100.0 * time.stolen_until(CpuTime::now()?)
            ),
            rounds: self.rounds,
            rows: measured.figures.rows(measured.reference),
            gates: gate::judge(gates, &measured.figures),
        };
        if self.json {
            println!("{}", serde_json::to_string_pretty(&report)?);
        } else {
            report.print();
        }
        let missed = report.gates.iter().filter(|gate| !gate.passes).count();
        ensure!(
            !self.gate || missed == 0,
            "{missed} of {} gates are missed",
            report.gates.len()
        );
        Ok(ExitCode::SUCCESS)
    }

    /// The subset of `all` selected on the command line.
    fn metrics(&self, all: &[Metric]) -> Vec<Metric> {
        let wanted = |metric: &Metric| self.metric.is_empty() || self.metric.contains(metric);
        all.iter().copied().filter(wanted).collect()
    }

    fn rounds(&self) -> Rounds {
        self.rounds_of(LOAD)
    }

    /// `time` is the default duration of a load.
    fn rounds_of(&self, time: Duration) -> Rounds {
        let (time, max_turns) = match self.smoke {
            true => (SMOKE_LOAD, 1),
            false => (time, u32::MAX),
        };
        Rounds {
            count: self.rounds,
            time: self.millis.map_or(time, Duration::from_millis),
            max_turns,
        }
    }

    fn control(&self, control: &Control) -> Result<BenchResult> {
        let mut figures = Figures::default();
        let rounds = self.rounds_of(control::LOAD);
        let place = control.measure(&self.binaries, rounds, &mut figures)?;
        Ok(BenchResult {
            figures,
            reference: |series| Series {
                case: match series.case {
                    control::WEFT | control::OLDER => control::ETCD,
                    other => other,
                },
                ..series
            },
            gates: match control.is_near() {
                true => gate::CONTROL,
                false => gate::CONTROL_FAR,
            },
            place: format!(", {place}"),
        })
    }

    fn agents(&self, agents: &Agents) -> Result<BenchResult> {
        let mut figures = Figures::default();
        let place = agents.measure(&self.binaries, &mut figures)?;
        Ok(BenchResult::alone(figures, gate::AGENTS, &place))
    }

    fn loss(&self, loss: &Loss) -> Result<BenchResult> {
        let mut figures = Figures::default();
        let place = loss.measure(&self.binaries, self.rounds, &mut figures)?;
        Ok(BenchResult::alone(figures, gate::LOSS, &place))
    }

    fn soak(&self, soak: &Soak) -> Result<BenchResult> {
        let mut figures = Figures::default();
        let period = self.rounds_of(soak::SAMPLE_INTERVAL).time;
        let place = soak.measure(&self.binaries, period, &mut figures)?;
        Ok(BenchResult::alone(figures, gate::SOAK, &place))
    }

    fn vip(&self) -> Result<BenchResult> {
        let cases = [
            Case::direct()?,
            Case::vip(&self.binaries)?,
            Case::iptables()?,
            Case::nftables()?,
        ];
        let metrics = self.metrics(&[
            Metric::Throughput,
            Metric::RequestResponse,
            Metric::Connections,
            Metric::RequestResponseOneCpu,
            Metric::ConnectionsOneCpu,
            Metric::Datagrams,
        ]);
        let mut figures = Figures::default();
        self.rounds()
            .values(&cases.each_ref(), &metrics, &mut figures)?;
        drop(cases);
        if metrics.contains(&Metric::Connections) {
            admission::measure(&self.binaries, self.rounds(), &mut figures)?;
        }
        Ok(BenchResult {
            figures,
            reference: |series| match series.case {
                admission::CHECKED | admission::UNCHECKED => Series {
                    case: admission::UNCHECKED,
                    ..series
                },
                _ => by_direct_route(series),
            },
            gates: gate::VIP,
            place: String::new(),
        })
    }

    fn balance(&self, balance: &Balance) -> Result<BenchResult> {
        let mut figures = Figures::default();
        balance.measure(&self.binaries, self.rounds(), &mut figures)?;
        Ok(BenchResult {
            figures,
            reference: |series| Series {
                // A share of failures is often 0.
                case: if series.metric.ends_with("failed") {
                    ""
                } else {
                    balance::HAPROXY
                },
                ..series
            },
            gates: &gate::BALANCE,
            place: String::new(),
        })
    }

    fn datapath(&self) -> Result<BenchResult> {
        let same = [Case::direct()?, Case::vip(&self.binaries)?];
        let far = tunnel::vip(&self.binaries)?;
        let mut figures = Figures::default();
        self.rounds().values(
            &same.each_ref(),
            &self.metrics(&[Metric::Datagrams]),
            &mut figures,
        )?;
        let (node, [client, backend]) = (&same[1].machines[0], [0, 1].map(|n| &far.machines[n]));
        let (pod, tunnel) = ("weft_dispatch_pod", "weft_dispatch_tunnel");
        let watched = [
            ProfiledCase {
                case: &same[1],
                programs: vec![(PROGRAMS[0], node.program(pod)?)],
            },
            ProfiledCase {
                case: &far,
                programs: vec![
                    (PROGRAMS[1], client.program(pod)?),
                    (PROGRAMS[2], backend.program(tunnel)?),
                    (PROGRAMS[3], backend.program(pod)?),
                    (PROGRAMS[4], client.program(tunnel)?),
                ],
            },
        ];
        let metrics = self.metrics(&[
            Metric::Throughput,
            Metric::RequestResponse,
            Metric::Connections,
            Metric::Datagrams,
        ]);
        // Only now: counting itself costs time.
        let _counting = BpfStatsGuard::start()?;
        self.rounds().costs(&watched, &metrics, &mut figures)?;
        Ok(BenchResult {
            figures,
            reference: |series| {
                if statistics::is_program(series.case) {
                    Series {
                        family: Family::Ipv4,
                        ..series
                    }
                } else {
                    by_direct_route(series)
                }
            },
            gates: gate::DATAPATH,
            place: String::new(),
        })
    }

    fn tunnel(
        &self,
        wireguard_go: Option<&Path>,
        older: Option<&Path>,
        haproxy: &Path,
    ) -> Result<BenchResult> {
        ensure!(
            self.smoke || wireguard_go.is_some(),
            "name the program to compare with: --wireguard-go FILE"
        );
        let (plain, vip) = (tunnel::plain(&self.binaries)?, tunnel::vip(&self.binaries)?);
        let go = wireguard_go.map(tunnel::wireguard_go).transpose()?;
        let older = older.map(tunnel::older).transpose()?;
        let mut figures = Figures::default();
        let mut compare = |cases: &[&Case], metrics| -> Result<()> {
            for metric in self.metrics(metrics) {
                let mut rounds = self.rounds();
                // A tunnel's queues take long to fill, so each turn of a stream has a round's whole time.
                if STREAMS.contains(&metric) {
                    let turns = rounds.turns(metric);
                    rounds.time *= turns;
                }
                rounds.values(cases, &[metric], &mut figures)?;
            }
            Ok(())
        };
        let all = Vec::from_iter([&plain, &vip].into_iter().chain(&go).chain(&older));
        let vip_and_go = &Vec::from_iter([&vip].into_iter().chain(&go));
        compare(
            all.as_slice(),
            &[
                Metric::Throughput,
                Metric::Latency,
                Metric::DelayBesideBulk,
                Metric::Connections,
            ],
        )?;
        compare(&[&plain, &vip], &PLAIN_ONLY)?;
        compare(
            vip_and_go,
            &[
                Metric::Streams,
                Metric::Datagrams,
                Metric::Video,
                Metric::Trains,
            ],
        )?;
        if !vip.tunnels.is_empty() {
            compare(vip_and_go, &[Metric::CpuPerGb])?;
        }
        let name = vip.name;
        drop((plain, vip, go, older));
        if !self.metrics(&[Metric::Throughput]).is_empty() {
            let relayed = tunnel::relayed::vip(&self.binaries)?;
            compare(&[&relayed], &[Metric::Throughput])?;
        }
        if !self.metrics(&published::METRICS).is_empty() {
            let port = published::port(&self.binaries)?;
            let proxy = published::haproxy(&self.binaries, haproxy)?;
            compare(&[&port, &proxy], &published::METRICS)?;
        }
        if !self.metrics(&[Metric::Flows]).is_empty() {
            let peers = if self.smoke { 1 } else { tunnel::star::PEERS };
            let programs = (self.binaries.as_path(), wireguard_go);
            tunnel::star::measure(
                programs,
                (name, peers),
                self.rounds_of(4 * LOAD),
                &mut figures,
            )?;
        }
        if self.metric.is_empty() {
            tunnel::idle::measure(&self.binaries, wireguard_go, self.rounds, &mut figures)?;
        }
        Ok(BenchResult {
            figures,
            reference: |series| Series {
                case: match series.case {
                    // Its rounds are not interleaved with the others'.
                    tunnel::VIP_RELAYED => "",
                    published::PORT | published::HAPROXY => published::HAPROXY,
                    _ if !PLAIN_ONLY.map(Metric::name).contains(&series.metric) => {
                        tunnel::WIREGUARD_GO
                    }
                    tunnel::VIP_KERNEL => tunnel::PLAIN_KERNEL,
                    tunnel::VIP_USERSPACE => tunnel::PLAIN_USERSPACE,
                    plain => plain,
                },
                ..series
            },
            gates: gate::TUNNEL,
            place: String::new(),
        })
    }

    fn table(&self) -> Result<BenchResult> {
        let mut figures = Figures::default();
        let services = match self.smoke {
            true => table::FEWEST_SERVICES,
            false => table::SERVICES,
        };
        table::measure(services, self.rounds, &mut figures)?;
        Ok(BenchResult {
            figures,
            reference: |series| Series {
                case: match series.case {
                    table::WHOLE => table::ONE,
                    other => other,
                },
                ..series
            },
            gates: gate::TABLE,
            place: String::new(),
        })
    }
}

fn by_direct_route(series: Series) -> Series {
    Series {
        case: case::DIRECT,
        ..series
    }
}
