//! Measures the final pass beside tuned rsync, both ends together. Prints `NAME VALUE` for each figure of each round.

#![forbid(unsafe_code)]

use std::{
    env,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result};
use weft_volume::{Pass, Root, copy_locally};

const RSYNC: &str = "rsync -aHAX --numeric-ids --delete --inplace --no-whole-file -B8192 -z --compress-choice=lz4 --stats --no-h source/ rsync/";
const START: &str = "pg_ctl -D source -l log -o \"-k $PWD -h '' -c max_wal_size=256MB\" start";
const STOP: &str = "pg_ctl -D source stop";

fn shell(dir: &Path, user: &str, script: &str) -> io::Result<String> {
    let script =
        format!("export PATH=$(echo /usr/lib/postgresql/*/bin):$PATH PGHOST=$PWD; {script}");
    let output = Command::new("runuser")
        .args(["-u", user, "--", "sh", "-ec", &script])
        .current_dir(dir)
        .output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(io::Error::other(format!(
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        ))),
    }
}

/// The number after `label` in a text.
fn figure(text: &str, label: &str) -> Result<f64> {
    Ok(text
        .split(label)
        .nth(1)
        .and_then(|it| it.split_whitespace().next())
        .with_context(|| format!("no {label}"))?
        .parse()?)
}

/// Runs `work`, and returns the clock ticks that this process and its children have used for it.
fn cpu<T>(work: impl FnOnce() -> T) -> (f64, T) {
    let ticks = || {
        fs::read_to_string("/proc/self/stat")
            .unwrap_or_default()
            .split(' ')
            .skip(13)
            .take(4)
            .flat_map(str::parse::<f64>)
            .sum::<f64>()
    };
    let (before, result) = (ticks(), work());
    (ticks() - before, result)
}

fn roots(dir: &Path) -> io::Result<[[Root; 1]; 2]> {
    shell(dir, "root", "mkdir -p source weft")?;
    Ok(["source", "weft"].map(|it| [Root::Volume(dir.join(it))]))
}

/// Both tools copy `source`, and copy it again after `change`.
fn round(dir: &Path, name: &str, change: impl FnOnce() -> io::Result<()>) -> Result<()> {
    let [source, target] = roots(dir)?;
    shell(dir, "root", &format!("{RSYNC} --whole-file --no-compress"))?;
    // Younger files are always read again.
    sleep(Duration::from_secs(3));
    let (ticks, bytes) = copy_locally(&source, &target, |sender| {
        sender.pass(Pass::Live)?;
        change()?;
        let (ticks, sent) = cpu(|| sender.pass(Pass::Final));
        Ok((ticks, sent? as f64))
    })?;
    let (their_ticks, stats) = cpu(|| shell(dir, "root", RSYNC));
    let their_bytes = figure(&stats?, "Total bytes sent:")?;
    shell(dir, "root", "diff -r source weft")?;
    eprintln!("{name}: {ticks} ticks and {bytes} bytes; rsync: {their_ticks} and {their_bytes}");
    println!(
        "{name}_cpu {}\n{name}_bytes {}",
        ticks / their_ticks,
        bytes / their_bytes
    );
    Ok(())
}

/// A byte in every extent takes as many hashes as a full file, without the disk.
fn memory(dir: &Path) -> Result<()> {
    let [source, target] = roots(dir)?;
    for number in 0..20 {
        let file = File::create(dir.join(format!("source/{number}")))?;
        (1..=2_048).try_for_each(|extent| file.write_all_at(&[1], (extent << 19) - 1))?;
    }
    copy_locally(&source, &target, |sender| sender.pass(Pass::Final))?;
    println!(
        "memory_mb {}",
        figure(&fs::read_to_string("/proc/self/status")?, "VmHWM:")? * 1.024 / 1_000.0
    );
    Ok(())
}

fn main() -> Result<()> {
    let rounds: u32 = env::args()
        .nth(1)
        .context("name the number of rounds")?
        .parse()?;
    let scratch = || tempfile::tempdir_in("/var/tmp");
    memory(scratch()?.path())?;
    let (database, small) = (scratch()?, scratch()?);
    shell(database.path(), "root", "chown postgres .")?;
    let postgres = |script: &str| shell(database.path(), "postgres", script).map(drop);
    postgres(&format!(
        "initdb source; {START}; trap '{STOP}' EXIT; pgbench -iq -I dtGvp -s 70"
    ))?;
    let write = |number: u32, round: u32| {
        let dir = small.path().join(format!("source/{}", number / 500));
        fs::create_dir_all(&dir).and_then(|()| {
            fs::write(
                dir.join(number.to_string()),
                format!("{number} {round}\n").repeat(100),
            )
        })
    };
    (0..100_000).try_for_each(|it| write(it, 0))?;
    for number in 1..=rounds {
        round(database.path(), "postgres", || {
            postgres(&format!("{START}; trap '{STOP}' EXIT; pgbench -n -t 2500"))
        })?;
        round(small.path(), "small_files", || {
            (0..100_000)
                .step_by(100)
                .try_for_each(|it| write(it, number))
        })?;
    }
    Ok(())
}
