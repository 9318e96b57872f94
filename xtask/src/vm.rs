//! Tests in emulated machines: QEMU without KVM, Debian's own kernels, and a root folder mounted over 9p.
//!
//! ```text
//!  host                                    guest
//!    a root folder     -- 9p, read-only -->  overlay, changes stay in memory
//!    initramfs: a static shell, 9p           init.sh, then run.sh or systemd.sh
//!    standard output  <-- serial line 2 --   the tests' output, and how many failed
//!    a file           <-- serial line 1 --   the kernel's log; a warning in it fails the run
//! ```
//!
//! The root tests run in the host's own root, with its libraries and tools. The package, and the packet tests of a
//! foreign architecture, run in a minimal Debian.
//! The stock guest boots from a disk of its own instead.
//! An emulated processor is some 20 times slower: nothing is measured here.

mod initramfs;
mod installed;
mod kernel;
mod machine;
mod stock;

use std::{
    env, fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::{self, Path, PathBuf},
    process, thread,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use weft_rig::command::output;

use self::{
    kernel::{Kernel, Series},
    machine::{Clock, Machine},
};
use crate::{
    arch::Arch,
    build::{self, Profile, TestProgram},
    check::EBPF_TESTS,
    cross, debian, host, package,
    runner::side_by_side,
    tally::Tally,
};

/// The folders of the packages whose tests run there; the rest of the workspace does not speak to the kernel.
const PACKAGES: [&str; 6] = [
    "tests/integration",
    "netmanager",
    "cni",
    "control/agent",
    "control/agent/driver",
    "control/agent/host",
];

/// Tests that add nothing about the kernel, and take long here.
const SKIPPED: [&str; 3] = ["leads_under_faults::", "operators::", "silent_deaths"];
const RUN: &str = include_str!("vm/run.sh");
/// Shows a guest with a root of its own the host's files, below `/mnt`.
const MOUNT_HOST: &str =
    "mount -t 9p -o trans=virtio,version=9p2000.L,ro,msize=524288,cache=loose host /mnt
MODULES=/mnt$MODULES HOST_ROOT=/mnt
";
/// The most guests that run side by side. Each may take 3 GB.
const GUESTS: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct VmArgs {
    /// Only this kernel; else each in turn.
    #[arg(long)]
    kernel: Option<Series>,
    /// Only the tests whose names contain one of these, separated by commas.
    #[arg(long, value_delimiter = ',')]
    test: Vec<String>,
    /// Only the test programs whose names start with this, for instance `programs`.
    #[arg(long)]
    program: Option<String>,
    /// Instead of the root tests, installs the .deb of this architecture under systemd and fetches pages by VIP.
    /// With `--program programs`, runs the packet tests there.
    #[arg(long)]
    arch: Option<Arch>,
    /// Installs this .deb instead of an unoptimised build.
    #[arg(long, value_name = "FILE", requires = "arch", conflicts_with_all = ["test", "program"])]
    package: Option<PathBuf>,
    /// Instead of the root tests, runs the demo, the README and a host's life on an unprepared Debian 13.
    #[arg(long, conflicts_with_all = ["kernel", "test", "program", "arch"])]
    stock: bool,
    /// Only these parts, separated by commas.
    #[arg(long, value_name = "PART", value_delimiter = ',', requires = "stock")]
    only: Vec<stock::Part>,
    /// Packages the binaries in this folder instead of building a release. The demo needs `bookinfo` there too.
    #[arg(long, value_name = "DIR", requires = "stock")]
    binaries: Option<PathBuf>,
}

pub(crate) fn run(args: &VmArgs) -> Result<Tally> {
    host::check(host::Needs::GUESTS)?;
    let arch = args.arch.unwrap_or(Arch::HOST);
    provide_qemu(arch)?;
    if args.stock {
        return stock::run(args.binaries.clone(), &args.only);
    }
    let on_each_kernel = |tests: &dyn Fn(&Kernel) -> Result<Tally>| {
        let mut tally = Tally::default();
        for &series in Series::value_variants() {
            if args.kernel.is_none_or(|only| only == series) {
                tally += tests(&Kernel::provide(series, arch)?)?;
            }
        }
        Ok(tally)
    };
    let is_whole = args.program.is_none() && args.test.is_empty();
    if args.arch.is_some() && is_whole {
        let deb = match &args.package {
            Some(deb) => path::absolute(deb)?,
            None => package::deb(arch, Profile::Demo)?,
        };
        return on_each_kernel(&|kernel| installed::run(kernel, &deb));
    }
    host::provide(host::Needs::RUNTIME)?;
    let tests = root_tests(arch, args.program.as_deref(), &args.test)?;
    let mut tally = on_each_kernel(&|kernel| run_in_guests(kernel, &tests))?;
    // Its JIT has the least.
    let (series, arch) = (Series::V5_10, Arch::Arm64);
    if is_whole && arch != Arch::HOST && args.kernel.is_none_or(|it| it == series) {
        provide_qemu(arch)?;
        let load = root_tests(arch, Some(EBPF_TESTS), &["load::".to_owned()])?;
        tally += run_in_guests(&Kernel::provide(series, arch)?, &load)?;
    }
    Ok(tally)
}

fn provide_qemu(arch: Arch) -> Result<()> {
    host::provide(match arch {
        Arch::Amd64 => host::Needs::QEMU_AMD64,
        Arch::Arm64 => host::Needs::QEMU_ARM64,
    })
}

/// Deals the tests out to guests that run side by side.
fn run_in_guests(kernel: &Kernel, tests: &[String]) -> Result<Tally> {
    let guests = thread::available_parallelism()?.get().min(GUESTS);
    let shares = Vec::from_iter(0..guests.min(tests.len()));
    let (root, script) = match kernel.arch == Arch::HOST {
        true => (PathBuf::from("/"), RUN.to_owned()),
        false => (
            installed::test_root(kernel.arch)?,
            [MOUNT_HOST, RUN].concat(),
        ),
    };
    let root = root.as_path();
    Ok(side_by_side(&shares, guests, |&first| {
        let share = tests.iter().skip(first).step_by(guests).cloned().collect();
        let machine = Machine { kernel, root };
        let result = machine.run(Clock::Counted1Ns, &variables(share), &script);
        result.unwrap_or_else(|error| {
            println!("FAILED  guest {first}: {error:#}");
            Tally::FAILED
        })
    }))
}

/// A line for each test that needs root: its folder, program and name, separated by tabs.
fn root_tests(arch: Arch, prefix: Option<&str>, filters: &[String]) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for program in programs(arch, prefix)? {
        let mut list = cross::command(arch, &program.path);
        list.args(["--list", "--ignored"]).args(filters);
        let list = output(list.args(SKIPPED.iter().flat_map(|it| ["--skip", it])))?;
        let (folder, path) = (program.package_dir.display(), program.path.display());
        let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
        lines.extend(names.map(|name| format!("{folder}\t{path}\t{name}\n")));
    }
    ensure!(
        !lines.is_empty(),
        "no root test's name contains one of {filters:?}"
    );
    Ok(lines)
}

/// Builds the tests, those that only another kernel can run among them, and the binaries that they start.
fn programs(arch: Arch, prefix: Option<&str>) -> Result<Vec<TestProgram>> {
    if arch != Arch::HOST {
        ensure!(
            prefix == Some(EBPF_TESTS),
            "only the packet tests run on {arch}: pass --program {EBPF_TESTS}"
        );
        return build::foreign_test(arch, EBPF_TESTS);
    }
    let root = build::root().canonicalize()?;
    let folders = PACKAGES.map(|package| root.join(package));
    let mut programs = build::test_programs()?;
    let prefix = prefix.unwrap_or_default();
    programs.retain(|it| folders.contains(&it.package_dir) && it.name.starts_with(prefix));
    ensure!(
        !programs.is_empty(),
        "no test program's name starts with {prefix}"
    );
    Ok(programs)
}

/// A root file system in the cache. `make` fills an empty folder, once for each `recipe`.
fn cached_root(
    arch: Arch,
    recipe: &[&str],
    make: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    recipe.hash(&mut hasher);
    let name = format!("root-{arch}-{:016x}", hasher.finish());
    let root = debian::cache("vm")?.join(&name);
    if !root.exists() {
        let work = debian::cache(&format!("vm/{name}.{}", process::id()))?;
        make(&work)?;
        fs::rename(&work, &root).with_context(|| format!("failed to make {}", root.display()))?;
    }
    Ok(root)
}

/// The environment of `run.sh` and the tests.
fn variables(tests: String) -> Vec<(&'static str, String)> {
    let path = env::var("PATH").unwrap_or_default();
    let mut variables = vec![
        ("PATH", format!("/usr/sbin:/usr/bin:/sbin:/bin:{path}")),
        ("HOME", "/root".to_owned()),
        ("TMPDIR", "/tmp/disk".to_owned()),
        ("TESTS", tests),
        ("INSTA_UPDATE", "no".to_owned()),
        ("WEFT_TEST_PINS", "/sys/fs/bpf/tests".to_owned()),
        ("WEFT_TEST_SLOWNESS", "6".to_owned()),
        // Tests that work with either tunnel then insist on the kernel's.
        ("WEFT_TEST_KERNEL_WIREGUARD", "1".to_owned()),
    ];
    for name in [
        "RUST_BACKTRACE",
        "RUST_LOG",
        "WEFT_BPF_OBJECT",
        "WEFT_TEST_PRIMITIVES",
    ] {
        variables.extend(env::var(name).ok().map(|value| (name, value)));
    }
    variables
}
