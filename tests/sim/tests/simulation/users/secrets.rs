//! The oracle `secrets`: a secret reaches only the clusters that may run its service.
//!
//! Each value begins with a marker that has its namespace and a serial number. The oracle keeps its own record of the admin's
//! statements and the goals' constraints. An order that is in flight may be older than a statement, so a ban covers only the
//! values that were set after it. [`reads`](super::reads) checks the answers to restricted deployers.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    assignment::{Run, Want},
    mover::MOVERS_PREFIX,
    name::InstanceId,
    secret,
};
use serde_json::Value;

use super::{Checked, command::Command, session::services};
use crate::{agent::Delivery, host::cluster_name};

/// A comment to restic. Its length is a multiple of three, so that its base64 does not depend on the rest.
pub(super) const MARKER: &str = "# marker ";
/// The rest of every value, which opens the repository.
const VARIABLES: &str = "RESTIC_PASSWORD=a\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=a\n";

/// The namespaces of all stories.
pub(super) const NAMESPACES: [&str; 3] = ["shop", "team", "bank"];

/// A cluster, and a namespace or service that it may not run.
type Ban = (String, String);

#[derive(Debug, Default)]
pub(super) struct SecretOracle {
    record: Record,
    /// Each with the serial number of the first value that it covers.
    bans: BTreeMap<Ban, u64>,
    next_serial: u64,
    /// The instances that each cluster was given while its agent accepted their namespace.
    accepted: BTreeSet<(String, InstanceId)>,
    /// The orders that named a secret which their cluster may not have.
    pub(super) withheld: u64,
}

/// The effect of the commands that the leads have accepted.
#[derive(Clone, Debug, Default)]
struct Record {
    /// The facts of each cluster, as the requests had them.
    stated: BTreeMap<String, Value>,
    /// The `constraints` of each service.
    constraints: BTreeMap<String, Value>,
    restricted: BTreeSet<String>,
}

impl Record {
    fn apply(&mut self, command: &Command) {
        let object = command.object.clone();
        match command.verb.as_str() {
            "cluster set" => {
                let request: Value = serde_json::from_str(&command.body).expect("it is JSON");
                let stated = self.stated.entry(object).or_default();
                for fact in texts(&request["unset"]) {
                    stated[fact] = Value::Null;
                }
                for (fact, value) in request["set"].as_object().into_iter().flatten() {
                    stated[fact] = value.clone();
                }
            }
            "apply" => {
                for (name, service) in services(&command.goal["spec"]) {
                    self.constraints
                        .insert(format!("{object}/{name}"), service["constraints"].clone());
                }
            }
            // The goals go back, and the statements and restrictions stay.
            "restore" => self.constraints.clear(),
            "namespace restrict" => _ = self.restricted.insert(object),
            "namespace unrestrict" => _ = self.restricted.remove(&object),
            _ => {}
        }
    }

    fn bans(&self) -> BTreeSet<Ban> {
        let mut bans = BTreeSet::new();
        for (cluster, stated) in &self.stated {
            let allowed = &stated["namespaces"];
            let namespaces = NAMESPACES
                .into_iter()
                .filter(|it| allowed.is_array() && !texts(allowed).any(|own| own == *it));
            let services = self.constraints.iter();
            let services = services.filter(|it| contradicts(stated, it.1));
            let names = namespaces.chain(services.map(|it| it.0.as_str()));
            bans.extend(names.map(|it| (cluster.clone(), it.to_owned())));
        }
        bans
    }
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_str)
}

fn contradicts(stated: &Value, constraints: &Value) -> bool {
    let is_outside = |fact: &str, field: &str| {
        let wanted = &constraints[field];
        stated[fact].as_str().is_some_and(|own| {
            wanted.is_array() && !texts(wanted).any(|it| it.eq_ignore_ascii_case(own))
        })
    };
    let mut labels = constraints["labels"].as_object().into_iter().flatten();
    is_outside("region", "residency")
        || is_outside("tier", "tier")
        || stated["labels"].is_object() && labels.any(|(key, it)| stated["labels"][key] != *it)
}

/// Collects the namespace and serial number of each marked value, in whichever field it is.
fn find_markers(value: &Value, found: &mut Vec<(String, u64)>) {
    let parse = |text: &str| {
        let value = secret::Value::try_from(text.to_owned()).ok()?;
        let text = str::from_utf8(value.reveal()).ok()?.strip_prefix(MARKER)?;
        let (namespace, serial) = text.lines().next()?.split_once(' ')?;
        Some((namespace.to_owned(), serial.parse().ok()?))
    };
    match value {
        Value::String(text) => found.extend(parse(text)),
        Value::Array(all) => all.iter().for_each(|it| find_markers(it, found)),
        Value::Object(all) => all.values().for_each(|it| find_markers(it, found)),
        _ => {}
    }
}

impl SecretOracle {
    /// The next value of a secret of this namespace.
    pub(super) fn new_value(&mut self, namespace: &str) -> String {
        self.next_serial += 1;
        format!("{MARKER}{namespace} {}\n{VARIABLES}", self.next_serial - 1)
    }

    pub(super) fn is_restricted(&self, namespace: &str) -> bool {
        self.record.restricted.contains(namespace)
    }

    /// Lifts the bans that a command would end. It may take effect before its answer arrives.
    pub(super) fn note_request(&mut self, command: &Command) {
        let mut after = self.record.clone();
        after.apply(command);
        let bans = after.bans();
        self.bans.retain(|it, _| bans.contains(it));
    }

    /// Begins the bans that hold after an answer; `accepted` is its command, unless that was refused.
    pub(super) fn note_answer(&mut self, accepted: Option<&Command>) {
        if let Some(command) = accepted {
            self.record.apply(command);
        }
        for ban in self.record.bans() {
            self.bans.entry(ban).or_insert(self.next_serial);
        }
    }

    /// The leads' disks have gone back, perhaps to before any statement.
    pub(super) fn forget(&mut self) {
        (self.record, self.bans) = Default::default();
    }

    pub(super) fn check(&mut self, delivery: &Delivery) -> Checked {
        for order in &delivery.orders {
            if let Want::Run(run) = &order.want {
                self.check_order(delivery, &order.id, run)?;
            }
        }
        Ok(())
    }

    fn check_order(&mut self, delivery: &Delivery, id: &InstanceId, run: &Run) -> Checked {
        let cluster = cluster_name(delivery.cluster);
        let namespace = id.service.split('/').next().unwrap_or_default();
        let accepts = delivery.accepts.as_ref();
        let instance = (cluster.clone(), id.clone());
        if accepts.is_none_or(|all| all.iter().any(|it| it.as_str() == namespace)) {
            self.accepted.insert(instance.clone());
        }
        // An agent's own limit applies only to starts.
        let is_refused = !self.accepted.contains(&instance);
        let since = |name: &str| self.bans.get(&(cluster.clone(), name.to_owned())).copied();
        let of_service = match &run.mover {
            // A mover acts for the services whose volumes it has.
            Some(mover) if id.service.contains(MOVERS_PREFIX) => {
                let owners = mover.volumes.iter().map(|it| since(&it.id.service));
                owners.reduce(|a, b| Some(a?.max(b?))).flatten()
            }
            _ => since(&id.service),
        };
        let banned_from = since(namespace).into_iter().chain(of_service).min();
        let mut markers = Vec::new();
        let order = serde_json::to_value(run).expect("it came as JSON");
        find_markers(&order, &mut markers);
        let has_secrets = run.backup.is_some() || run.runtime.secret_names().next().is_some();
        self.withheld += u64::from(has_secrets && (is_refused || banned_from.is_some()));
        for (owner, serial) in markers {
            let reason = if owner != namespace {
                "that is of another namespace"
            } else if banned_from.is_some_and(|it| serial >= it) {
                "the admin's statement rules that out"
            } else if is_refused {
                "its agent does not accept the namespace"
            } else {
                continue;
            };
            return Err(format!(
                "secrets: {cluster} gets value {serial} of {owner} for {}#{}@{}, but {reason}",
                id.service, id.instance, id.epoch
            ));
        }
        Ok(())
    }
}

#[test]
fn a_ban_covers_the_values_that_are_set_while_it_lasts() {
    let run = |oracle: &mut SecretOracle, line: &str| {
        let command = Command::parse(line).unwrap();
        oracle.note_request(&command);
        oracle.note_answer(Some(&command));
    };
    let passes = |oracle: &mut SecretOracle, value: &str| {
        let id = InstanceId {
            service: "bank/vault/api".to_owned(),
            instance: 0,
            epoch: 1,
        };
        let run = Run {
            secrets: [("key".parse().unwrap(), secret::Value::new(value.as_bytes()))].into(),
            ..Run::default()
        };
        let delivery = Delivery {
            cluster: 1,
            accepts: None,
            orders: Vec::new(),
        };
        oracle.check_order(&delivery, &id, &run).is_ok()
    };
    let goal = r#"weft apply {"metadata":{"namespace":"bank","name":"vault"},"spec":{"services":[{"name":"api",
        "constraints":{"residency":["DE"],"tier":["fog"],"labels":{"vault":"yes"}}}]}}"#;
    for (fact, allowing, banning) in [
        ("namespaces", "shop,bank", "shop"),
        ("region", "de", "fr"),
        ("tier", "fog", "cloud"),
        ("labels", "vault=yes", "''"),
    ] {
        let oracle = &mut SecretOracle::default();
        let state = |value| format!("weft cluster set cluster1 --{fact} {value}");
        run(oracle, goal);
        run(oracle, &state(allowing));
        let (old, foreign) = (oracle.new_value("bank"), oracle.new_value("shop"));
        assert!(passes(oracle, &old) && !passes(oracle, &foreign), "{fact}");
        run(oracle, &state(banning));
        let new = oracle.new_value("bank");
        assert!(passes(oracle, &old) && !passes(oracle, &new), "{fact}");
        run(oracle, &format!("weft cluster set cluster1 --unset {fact}"));
        assert!(passes(oracle, &new), "{fact}");
    }
}
