//! Runs test programs side by side; cargo would run one after the other.

use std::{
    fs::{self, File},
    process::{Command, Stdio},
    sync::Mutex,
    thread,
    time::Instant,
};

use anyhow::{Context, Result};

use crate::{
    build::{self, TestProgram},
    tally::Tally,
};

/// Ends a program that hangs, so that the others are still reported.
const TIMEOUT: &str = "40m";
/// The longest programs start first. Those that wait take turns with those that compute.
const LONGEST: [&str; 8] = [
    "network",
    "group",
    "control_planner",
    "cli",
    "world",
    "simulation",
    "weft_lead",
    "weft_netmanager",
];
/// These only compute, so they yield to tests that keep leases in real time.
const COMPUTING: [&str; 3] = ["control_planner", "world", "simulation"];

#[derive(Debug)]
pub(crate) struct Runner<'a> {
    /// Arguments of libtest.
    pub(crate) args: &'a [&'a str],
    pub(crate) environment: &'a [(&'a str, &'a str)],
    /// The number of programs that run at once.
    pub(crate) width: usize,
}

impl Runner<'_> {
    /// Prints a line for each program that ran a test, and all output of those that failed.
    pub(crate) fn run(&self, programs: &[TestProgram]) -> Tally {
        let mut programs = Vec::from_iter(programs);
        programs.sort_by_key(|it| LONGEST.iter().take_while(|name| **name != it.name).count());
        side_by_side(&programs, self.width, |program| {
            self.run_one(program).unwrap_or_else(|error| {
                println!("FAILED  {}: {error:#}", program.name);
                Tally::FAILED
            })
        })
    }

    fn run_one(&self, program: &TestProgram) -> Result<Tally> {
        // A daemon that a failed test leaves behind would keep a pipe open.
        let path = program.path.with_extension("log");
        let log =
            File::create(&path).with_context(|| format!("failed to make {}", path.display()))?;
        let nice = if COMPUTING.contains(&&*program.name) {
            "-n5"
        } else {
            "-n0"
        };
        let start = Instant::now();
        let status = Command::new("timeout")
            .args(["--foreground", TIMEOUT, "nice", nice])
            .arg(&program.path)
            .args(self.args)
            .current_dir(&program.package_dir)
            .env("CARGO_MANIFEST_DIR", &program.package_dir)
            .env("INSTA_WORKSPACE_ROOT", build::root())
            .env("INSTA_UPDATE", "no")
            .envs(self.environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .status()
            .context("failed to start timeout")?;
        let output = fs::read(&path)?;
        let output = String::from_utf8_lossy(&output);
        let counted = output.lines().rev().find_map(Tally::parse);
        let mut tally = counted.unwrap_or(Tally::FAILED);
        tally.failed = tally.failed.max(u32::from(!status.success()));
        let (name, took_s) = (&program.name, start.elapsed().as_secs());
        if tally.failed > 0 {
            println!("{output}\nFAILED  {name}: {status} after {took_s} s");
        } else if tally.passed > 0 {
            println!("ok      {name}: {} tests in {took_s} s", tally.passed);
        }
        Ok(tally)
    }
}

/// Starts `jobs` in their order, `width` at a time, and adds up their counts.
pub(crate) fn side_by_side<T: Sync>(
    jobs: &[T],
    width: usize,
    run: impl Fn(&T) -> Tally + Sync,
) -> Tally {
    const POISONED: &str = "nothing panics under the lock";
    let (queue, sum) = (Mutex::new(jobs.iter()), Mutex::new(Tally::default()));
    let next = || queue.lock().expect(POISONED).next();
    thread::scope(|scope| {
        for _ in 0..width {
            scope.spawn(|| {
                while let Some(job) = next() {
                    let tally = run(job);
                    *sum.lock().expect(POISONED) += tally;
                }
            });
        }
    });
    sum.into_inner().expect(POISONED)
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::fs::symlink, process};

    use super::*;

    #[test]
    fn a_program_that_crashes_or_reports_nothing_fails() {
        let dir = env::temp_dir().join(format!("weft-runner-{}", process::id()));
        fs::create_dir_all(&dir).unwrap();
        let programs = ["a", "b", "c"].map(|name| {
            symlink("/bin/bash", dir.join(name)).unwrap();
            TestProgram {
                name: name.to_owned(),
                path: dir.join(name),
                package_dir: dir.clone(),
            }
        });
        let report = "echo 'test result: ok. 2 passed; 0 failed; 1 ignored'";
        for (script, want) in [
            (report, "6 passed, 0 failed, 3 skipped"),
            (
                &format!("{report}; kill $$"),
                "6 passed, 3 failed, 3 skipped",
            ),
            ("true", "0 passed, 3 failed, 0 skipped"),
        ] {
            let runner = Runner {
                args: &["-c", script],
                environment: &[],
                width: 2,
            };
            assert_eq!(runner.run(&programs).to_string(), want);
        }
        fs::remove_dir_all(dir).unwrap();
    }
}
