//! `cargo xtask bench containers`: nginx as a container against nginx as a process, and an idle host.
//!
//! A start lasts from `weft apply` until `--wait` returns. An instance's memory is the proportional set size (proc(5),
//! `smaps_rollup`), so that a page counts once however many processes map it.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::FileExt,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use nix::unistd::{SysconfVar, sysconf};
use serde_json::Value;

use super::{
    START,
    app::App,
    image_lab::{self, PULL_SECRET, REGISTRY},
    stage::Stage,
};
use crate::{
    bench::BenchArgs,
    build,
    demo::{
        DemoArgs,
        mesh::{Mesh, text},
    },
    host,
};

/// The one host of its cluster, which has a worker.
const NODE: &str = "edge-1";
const START_GATE_S: f64 = 0.5;
const CONTAINER_GATE_MB: f64 = 12.0;
const IDLE_GATE_MIB: f64 = 64.0;

/// One server process in both forms.
const SERVICE: &str = "
  services:
    - name: nginx
      constraints: { cluster: [edge] }
      ports: [{ name: http, port: 80 }]
      files:
        - path: /run/nginx.conf
          content: 'daemon off; master_process off; user root; pid /tmp/pid; events {} http { access_log off; server { listen 80; } }'
      ";
const COMMAND: &str = "[nginx, -e, stderr, -c, /run/nginx.conf]";

pub(crate) fn bench(args: &BenchArgs) -> Result<()> {
    host::check(host::Needs::SOFTWARE)?;
    let binaries = args.binaries.clone().map_or_else(build::release, Ok)?;
    let mut lab = DemoArgs::default();
    lab.json = args.json;
    image_lab::run(&lab, &binaries, |stage, _| measure(stage, args))
}

fn measure(Stage { mesh, report }: Stage<'_>, args: &BenchArgs) -> Result<()> {
    let image = format!("image: {REGISTRY}/nginx:1.27\n      imagePullSecrets: [{PULL_SECRET}]");
    let process = format!("{SERVICE}command: {COMMAND}\n");
    let container = format!("{SERVICE}{image}\n      args: {COMMAND}\n");
    report.step(&format!("{} rounds on {}", args.rounds, host::machine()));
    // The first start pulls the image.
    start(mesh, &container)?;
    let (mut times, mut sizes) = ([vec![], vec![]], [vec![], vec![]]);
    for round in 0..args.rounds as usize {
        for form in [round % 2, 1 - round % 2] {
            let (took_s, bytes) = start(mesh, [&process, &container][form])?;
            times[form].push(took_s);
            sizes[form].push(bytes / 1e6);
        }
    }
    let gate = |claim: &str, figure: f64, limit: f64, seen: String| match args.gate {
        true => report.check(claim, || {
            ensure!(figure <= limit, "{seen}");
            Ok(&seen)
        }),
        false => report.say(&format!("{claim}? {seen}")),
    };
    let [process, container] = times.map(median);
    let seen = format!("{container:.3} s against {process:.3} s");
    let claim = "a container starts within 0.5 s of a process";
    gate(claim, container - process, START_GATE_S, seen);
    let [process, container] = sizes.map(median);
    let seen = format!("{container:.1} MB against {process:.1} MB");
    let claim = "it takes at most 12 MB more";
    gate(claim, container - process, CONTAINER_GATE_MB, seen);
    let (mib, seen) = idle_host(mesh)?;
    gate("an idle host stays under 64 MiB", mib, IDLE_GATE_MIB, seen);
    Ok(())
}

/// Starts and deletes an application; returns the seconds that its start took, and the bytes of its processes.
fn start(mesh: &Mesh, spec: &str) -> Result<(f64, f64)> {
    let app = App::new(mesh, "footprint", spec);
    let begin = Instant::now();
    app.apply()?;
    let took_s = begin.elapsed().as_secs_f64();
    let mut bytes = 0.0;
    for process in mesh.processes()? {
        if text(&process, "machine").contains(".footprint.") {
            bytes += pss_kib(&process)? * 1024.0;
        }
    }
    drop(app);
    mesh.settled(START)?;
    Ok((took_s, bytes))
}

/// The MiB of memory that all of Weft's processes on the node occupy, each page once. Other nodes of the lab map the
/// same programs, so the proportional size would be too small; the sum of resident sizes is too large.
fn idle_host(mesh: &Mesh) -> Result<(f64, String)> {
    let page = sysconf(SysconfVar::PAGE_SIZE)?.context("there is no page size")?;
    let page = u64::try_from(page)?;
    let mib = |pages: usize| pages as f64 * page as f64 / f64::from(1 << 20);
    let (mut all, mut parts) = (BTreeSet::new(), Vec::new());
    for process in mesh.processes()? {
        if process["machine"] == NODE {
            let frames = resident_frames(&process, page)?;
            let name = text(&process, "command").split(' ').nth(1);
            let name = name.unwrap_or_default();
            parts.push(format!("{name} {:.1}", mib(frames.len())));
            all.extend(frames);
        }
    }
    let sum = mib(all.len());
    let parts = parts.join(", ");
    Ok((sum, format!("{sum:.1} MiB (resident: {parts})")))
}

/// The physical pages that a process maps, from `/proc/PID/pagemap`.
fn resident_frames(process: &Value, page: u64) -> Result<BTreeSet<u64>> {
    const PRESENT: u64 = 1 << 63;
    const FRAME: u64 = (1 << 55) - 1;
    let pagemap = File::open(format!("/proc/{}/pagemap", process["pid"]))?;
    let maps = fs::read_to_string(format!("/proc/{}/maps", process["pid"]))?;
    let mut frames = BTreeSet::new();
    for line in maps.lines().filter(|line| !line.ends_with("[vsyscall]")) {
        let range = line.split(' ').next().and_then(|it| it.split_once('-'));
        let (start, end) = range.with_context(|| format!("no range in {line:?}"))?;
        let start = u64::from_str_radix(start, 16)? / page;
        let end = u64::from_str_radix(end, 16)? / page;
        let mut entries = vec![0; usize::try_from(end - start)? * 8];
        pagemap.read_exact_at(&mut entries, start * 8)?;
        let entries = entries
            .as_chunks()
            .0
            .iter()
            .map(|it| u64::from_ne_bytes(*it));
        frames.extend(entries.filter(|it| it & PRESENT != 0).map(|it| it & FRAME));
    }
    ensure!(
        frames.len() > 1,
        "the kernel hides page frame numbers: this needs CAP_SYS_ADMIN"
    );
    Ok(frames)
}

fn pss_kib(process: &Value) -> Result<f64> {
    let rollup = fs::read_to_string(format!("/proc/{}/smaps_rollup", process["pid"]))?;
    let line = rollup.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    kib.context("smaps_rollup has no Pss")
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
