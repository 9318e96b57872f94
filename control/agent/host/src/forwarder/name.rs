//! Follows a target's name: it asks again when the TTL ends, and drops the addresses of a name that was deleted.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use control_model::goal::external::TARGET;
use futures::future::join_all;
use hickory_resolver::{
    Hosts, TokioResolver,
    lookup::Lookup,
    net::NetError,
    proto::{
        op::Query,
        rr::{Name, RecordType},
    },
};
use tokio::time::sleep;

const FAMILIES: [RecordType; 2] = [RecordType::A, RecordType::AAAA];
const MIN_TTL: Duration = Duration::from_secs(1);
const MAX_TTL: Duration = Duration::from_secs(300);
/// For a name without an address.
const MISSING_INTERVAL: Duration = Duration::from_secs(2);
/// For the hosts file, and after a failure of the name servers.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The answer for one address family.
#[derive(Clone, Debug)]
enum Answer {
    Addresses(Vec<IpAddr>, Duration),
    NoRecords,
    NoSuchName,
    /// The name servers are silent or fail, which says nothing about the name.
    Unknown(String),
}

impl Answer {
    fn of(result: Result<Lookup, NetError>) -> Self {
        match result {
            Ok(found) => {
                let ttl = found
                    .valid_until()
                    .saturating_duration_since(Instant::now());
                Self::Addresses(addresses(&found), ttl)
            }
            Err(error) if error.is_nx_domain() => Self::NoSuchName,
            Err(error) if error.is_no_records_found() => Self::NoRecords,
            Err(error) => Self::Unknown(error.to_string()),
        }
    }
}

fn addresses(found: &Lookup) -> Vec<IpAddr> {
    found
        .answers()
        .iter()
        .filter_map(|it| it.data.ip_addr())
        .collect()
}

/// Publishes each result, and never returns.
pub(super) async fn follow(name: &str, publish: impl Fn(Result<Vec<IpAddr>, String>)) {
    let mut known = Vec::new();
    loop {
        let answers = ask(name)
            .await
            .unwrap_or_else(|error| vec![Answer::Unknown(error.to_string()); 2]);
        let (pause, problem) = update(&mut known, answers);
        publish(match known.is_empty() {
            true => Err(format!("{TARGET} {name} does not resolve: {problem}")),
            false => Ok(known.clone()),
        });
        sleep(pause).await;
    }
}

/// The search list applies only to a single label. In a pod, `db.prod` would otherwise lead to a Service.
fn parse(name: &str) -> Result<Name, NetError> {
    let mut parsed = Name::from_str_relaxed(name)?;
    parsed.set_fqdn(name.contains('.'));
    Ok(parsed)
}

/// One answer for each of the [`FAMILIES`]. It reads the system's files each time, because they follow the host's.
async fn ask(name: &str) -> Result<Vec<Answer>, NetError> {
    let (name, hosts) = (parse(name)?, Hosts::from_system().unwrap_or_default());
    let listed = FAMILIES.map(|it| hosts.lookup_static_host(&Query::query(name.clone(), it)));
    if listed.iter().any(Option::is_some) {
        let answer = |it: Lookup| Answer::Addresses(addresses(&it), RETRY_INTERVAL);
        return Ok(listed.map(|it| it.map_or(Answer::NoRecords, answer)).into());
    }
    let resolver = TokioResolver::builder_tokio()?.build()?;
    let results = join_all(FAMILIES.map(|it| resolver.lookup(name.clone(), it))).await;
    Ok(results.into_iter().map(Answer::of).collect())
}

/// Returns the time until the next look-up, and the reason if no address is left.
fn update(known: &mut Vec<IpAddr>, answers: Vec<Answer>) -> (Duration, String) {
    let is_deleted = answers.iter().any(|it| matches!(it, Answer::NoSuchName));
    let (mut pause, mut problem) = (MAX_TTL, "it has no address".to_owned());
    for (answer, is_ipv4) in answers.into_iter().zip([true, false]) {
        if is_deleted || !matches!(answer, Answer::Unknown(_)) {
            known.retain(|it| it.is_ipv4() != is_ipv4);
        }
        match answer {
            Answer::Addresses(found, ttl) => {
                known.extend(found);
                pause = pause.min(ttl.max(MIN_TTL));
            }
            Answer::NoRecords => {}
            Answer::NoSuchName => "there is no such name".clone_into(&mut problem),
            Answer::Unknown(_) if is_deleted => {}
            Answer::Unknown(error) => (pause, problem) = (pause.min(RETRY_INTERVAL), error),
        }
    }
    // Name servers rotate their answers.
    known.sort();
    known.dedup();
    (
        if known.is_empty() {
            MISSING_INTERVAL
        } else {
            pause
        },
        problem,
    )
}

#[cfg(test)]
mod tests {
    use super::{
        Answer::{Addresses, NoRecords, NoSuchName, Unknown},
        *,
    };

    #[test]
    fn addresses_outlast_a_failing_name_server_but_not_their_name() {
        let (old, new) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let (ttl, silence) = (Duration::from_secs(120), || Unknown("timeout".to_owned()));
        for (answers, wanted, pause) in [
            ([Addresses(vec![new], ttl), NoRecords], vec![new], ttl),
            (
                [Addresses(vec![new], Duration::ZERO), NoSuchName],
                vec![new],
                MIN_TTL,
            ),
            ([silence(), NoRecords], vec![old], RETRY_INTERVAL),
            ([NoRecords, silence()], vec![], MISSING_INTERVAL),
            ([silence(), NoSuchName], vec![], MISSING_INTERVAL),
        ] {
            let (mut known, case) = (vec![old], format!("{answers:?}"));
            assert_eq!(update(&mut known, answers.into()).0, pause, "{case}");
            assert_eq!(known, wanted, "{case}");
        }
    }

    #[test]
    fn only_a_single_label_is_searched() {
        let is_absolute = ["db", "db.", "db.prod"].map(|it| parse(it).unwrap().is_fqdn());
        assert_eq!(is_absolute, [false, true, true]);
    }
}
