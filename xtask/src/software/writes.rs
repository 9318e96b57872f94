//! Clients that write to the databases without a pause, and keep what was acknowledged.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    catalog::{POSTGRES, REDIS, Software},
    client::Client,
    users::USER,
};
use crate::demo::mesh::{Mesh, vip};

/// Writes as long as the file $1 is there. redis-cli connects again when its connection ends.
const REDIS_WRITES: &str = r#"
while [ -e "$1" ]; do echo INCR writes; sleep 0.05; done | redis-cli -h "$2"
"#;
/// pgbench gives up when its connections end, and says how many transactions were committed.
const POSTGRES_WRITES: &str = r#"
while [ -e "$1" ]; do
    pgbench --no-vacuum --client=4 --rate=20 --time=2 --host="$2" --username=postgres postgres || sleep 0.2
done
"#;
/// Prefix of pgbench's count of committed transactions.
const COMMITTED: &str = "number of transactions actually processed: ";
/// Deadline for the first acknowledged write on a busy machine.
const FIRST: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Writes {
    pub(super) of: &'static Software,
    /// The database's address.
    address: String,
    client: Client,
}

impl Writes {
    /// Prepares the database and starts its client.
    pub(super) fn start(of: &'static Software, mesh: &Mesh, services: &[Value]) -> Result<Self> {
        let address = vip(services, of.service, "sticky", 4)?.to_string();
        let script = if *of == POSTGRES {
            let fill = ["pgbench", "--initialize", "--quiet", "--username=postgres"];
            let host = format!("--host={address}");
            mesh.say(USER, &[&fill[..], &[&host, "postgres"]].concat())?;
            POSTGRES_WRITES
        } else {
            REDIS_WRITES
        };
        let client = Client::start(mesh, of.name, script, &address)?;
        let writes = Self {
            of,
            address,
            client,
        };
        writes.go_on(FIRST)?;
        Ok(writes)
    }

    pub(super) fn acknowledged(&self) -> Result<u64> {
        let output = self.client.output()?;
        if self.of == &REDIS {
            counted(&output)
        } else {
            Ok(committed(&output))
        }
    }

    /// Waits until more writes are acknowledged than now.
    pub(super) fn go_on(&self, within: Duration) -> Result<Duration> {
        let before = self.acknowledged()?;
        wait("writes are acknowledged", within, || {
            ensure!(
                self.acknowledged()? > before,
                "{} has acknowledged {before} writes, and no more",
                self.of.name
            );
            Ok(())
        })
    }

    /// Ends the client and compares what was acknowledged with what is there; returns both.
    pub(super) fn compare(mut self, mesh: &Mesh) -> Result<String> {
        self.client.stop()?;
        let acknowledged = self.acknowledged()?;
        let address = &self.address;
        let there = if self.of == &REDIS {
            mesh.say(USER, &["redis-cli", "-h", address, "GET", "writes"])?
        } else {
            let host = format!("--host={address}");
            let ask = "SELECT count(*) FROM pgbench_history";
            let psql = ["psql", "--username=postgres", "--tuples-only", "--no-align"];
            mesh.say(USER, &[&psql[..], &[&host, "--command", ask]].concat())?
        };
        let there: u64 = there
            .trim()
            .parse()
            .with_context(|| format!("{} counts {there:?}", self.of.name))?;
        let seen = format!("{acknowledged} acknowledged, {there} there");
        ensure!(there >= acknowledged && acknowledged > 0, "{seen}");
        Ok(seen)
    }
}

/// Counts the acknowledged increments of a counter. A counter that goes back has lost writes.
fn counted(output: &str) -> Result<u64> {
    let mut last = 0;
    let mut count = 0;
    for value in output.lines().filter_map(|line| line.parse::<u64>().ok()) {
        if value <= last {
            bail!("the counter was {last}, and then {value}: writes were lost");
        }
        last = value;
        count += 1;
    }
    Ok(count)
}

/// Sums the transactions that pgbench committed.
fn committed(output: &str) -> u64 {
    output
        .lines()
        .filter_map(|line| line.strip_prefix(COMMITTED)?.parse::<u64>().ok())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_that_goes_back_has_lost_writes() {
        assert_eq!(counted("1\n2\nError: Server closed\n4\n").unwrap(), 3);
        let lost = counted("1\n2\n2\n").unwrap_err().to_string();
        assert!(lost.contains("was 2, and then 2"), "{lost}");
    }

    #[test]
    fn transactions_of_all_runs_add_up() {
        let output = format!("{COMMITTED}12\ntps = 5\nRun was aborted\n{COMMITTED}30\n");
        assert_eq!(committed(&output), 42);
    }
}
