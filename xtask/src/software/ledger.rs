//! Writes numbered records to a database, and checks that each acknowledged one is there.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{client::Client, stage::eventually, users::USER};
use crate::demo::mesh::{Mesh, vip};

/// The lab has no route to the proxy that the caller's environment may name.
const NO_PROXY: &str = "export no_proxy='*' NO_PROXY='*'";
/// Writes before the first fault.
const FIRST_RECORDS: usize = 5;

/// Shell commands for one database at the address `$2`.
#[derive(Debug)]
pub(super) struct Dialect {
    pub(super) name: &'static str,
    pub(super) service: &'static str,
    /// Stores the record `$number`, and succeeds once that is acknowledged.
    pub(super) write: &'static str,
    /// Prints the number of each record on a line.
    pub(super) read: &'static str,
}

#[derive(Debug)]
pub(super) struct Ledger<'a> {
    mesh: &'a Mesh,
    dialect: &'static Dialect,
    address: String,
    client: Client,
}

impl<'a> Ledger<'a> {
    /// Starts to write, and waits until there are records to lose.
    pub(super) fn start(mesh: &'a Mesh, dialect: &'static Dialect) -> Result<Self> {
        let address = vip(&mesh.get("services")?, dialect.service, "balanced", 4)?.to_string();
        let script = format!(
            "{NO_PROXY}; number=0
            while [ -e \"$1\" ]; do
                number=$((number + 1))
                {} >/dev/null && echo $number
                sleep 0.3
            done",
            dialect.write
        );
        let client = Client::start(mesh, dialect.name, &script, &address)?;
        let ledger = Self {
            mesh,
            dialect,
            address,
            client,
        };
        ledger.goes_on(FIRST_RECORDS)?;
        Ok(ledger)
    }

    /// Waits until `more` writes are acknowledged.
    fn goes_on(&self, more: usize) -> Result<()> {
        let before = numbers(&self.client.output()?).len();
        let waited = eventually("writes are acknowledged", || {
            let output = self.client.output()?;
            let last = output.lines().rev().take(2).collect::<Vec<_>>();
            ensure!(
                numbers(&output).len() >= before + more,
                "the client says {last:?}"
            );
            Ok(())
        });
        waited.map(drop)
    }

    /// Checks that the database takes writes, and has all that it ever acknowledged.
    pub(super) fn audit(&self) -> Result<String> {
        self.goes_on(1)?;
        let acknowledged = numbers(&self.client.output()?);
        let read = format!("{NO_PROXY}; {}", self.dialect.read);
        let mut stored = BTreeSet::new();
        eventually("the records are read", || {
            let script = ["sh", "-c", &read, "sh", "", &self.address];
            stored = numbers(&self.mesh.say(USER, &script)?);
            Ok(())
        })?;
        compare(&acknowledged, &stored)
    }
}

fn numbers(output: &str) -> BTreeSet<u64> {
    output
        .lines()
        .filter_map(|line| line.parse().ok())
        .collect()
}

fn compare(acknowledged: &BTreeSet<u64>, stored: &BTreeSet<u64>) -> Result<String> {
    let (all, lost) = (acknowledged.len(), acknowledged.difference(stored).count());
    ensure!(lost == 0, "{lost} of {all} acknowledged writes are lost");
    Ok(format!("all {all} acknowledged writes are there"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unacknowledged_record_does_not_make_up_for_a_lost_one() {
        let acknowledged = numbers("1\nError: connection refused\n3\n");
        assert!(compare(&acknowledged, &numbers("1\n2\n3\n")).is_ok());
        let lost = compare(&acknowledged, &numbers("2\n3\n4\n")).unwrap_err();
        assert_eq!(lost.to_string(), "1 of 2 acknowledged writes are lost");
    }
}
