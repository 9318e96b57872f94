//! The changes and assumptions of a what-if, and the commands that stand for them.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    facts::Figure,
    goal::fleet::member_name,
    goal::{Application, Weights},
    name::{AppName, Name},
};
use control_state::{
    base::KnowledgeBase, command::Command, fleets::FleetStep, outcome::Refusal, query::fleets,
};

/// Each figure by its name, with its decimals in the unit that users write, that unit, and a limit in it.
const FIGURES: [(&str, Figure, u32, &str, u64); 5] = [
    ("carbon", Figure::Carbon, 0, "gCO2e per kWh", 10_000),
    ("power", Figure::Power, 3, "W per busy vCPU", 1_000),
    (
        "cpu_price",
        Figure::CpuPrice,
        6,
        "EUR per vCPU and hour",
        1_000,
    ),
    (
        "memory_price",
        Figure::MemoryPrice,
        6,
        "EUR per GiB and hour",
        1_000,
    ),
    ("egress_price", Figure::EgressPrice, 6, "EUR per GiB", 1_000),
];
/// The largest weight, as in a goal file.
const MAX_WEIGHT: u64 = 1_000;

/// Changes and assumptions, which take effect together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scenario {
    pub goals: Vec<Application>,
    pub lost: BTreeSet<Name>,
    pub settings: Vec<Setting>,
    pub weights: Vec<Weight>,
    /// The applications that get `weights`: of `goals`, or of the Knowledge Base.
    pub weighted: BTreeSet<AppName>,
    /// The goals of fleets, each with the revision that it gets. All sites take that at once.
    pub fleets: Vec<(Application, u64)>,
}

/// A setting or a weight that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScenarioError {
    #[error("{0:?} is not CLUSTER.FIGURE: write for example edge.carbon=450")]
    Key(String),
    #[error(
        "{0:?} is not a known figure: use carbon, power, cpu_price, memory_price or egress_price"
    )]
    Figure(String),
    #[error("{0:?} is not a known weight: use energy, cost, latency or performance")]
    Term(String),
    #[error(
        "{text:?} is not {unit}: use a number from 0 to {most} with at most {decimals} decimals"
    )]
    Number {
        text: String,
        unit: &'static str,
        most: u64,
        decimals: u32,
    },
}

/// Another value for a cluster's figure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub cluster: Name,
    figure: Figure,
    /// In the unit of the cluster's facts.
    value: u64,
}

impl Setting {
    /// Reads `CLUSTER.FIGURE` and a decimal number in gCO2e/kWh, W or EUR.
    pub fn parse(key: &str, text: &str) -> Result<Self, ScenarioError> {
        let parts = key.split_once('.');
        let parts = parts.and_then(|(cluster, name)| Some((cluster.parse::<Name>().ok()?, name)));
        let (cluster, name) = parts.ok_or_else(|| ScenarioError::Key(key.to_owned()))?;
        let known = FIGURES.into_iter().find(|(known, ..)| *known == name);
        let (_, figure, decimals, unit, most) =
            known.ok_or_else(|| ScenarioError::Figure(name.to_owned()))?;
        Ok(Self {
            cluster,
            figure,
            value: decimal(text, decimals, unit, most)?,
        })
    }
}

/// Another weight for one term of the objective, in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weight {
    Energy(u32),
    Cost(u32),
    Latency(u32),
    Performance(u32),
}

impl Weight {
    /// Reads a term's name and a decimal number.
    pub fn parse(term: &str, text: &str) -> Result<Self, ScenarioError> {
        let weight: fn(u32) -> Self = match term {
            "energy" => Self::Energy,
            "cost" => Self::Cost,
            "latency" => Self::Latency,
            "performance" => Self::Performance,
            _ => return Err(ScenarioError::Term(term.to_owned())),
        };
        let milli = decimal(text, 3, "a weight", MAX_WEIGHT)?;
        Ok(weight(u32::try_from(milli).unwrap_or(u32::MAX)))
    }

    fn set(self, weights: &mut Weights) {
        match self {
            Self::Energy(milli) => weights.energy = milli,
            Self::Cost(milli) => weights.cost = milli,
            Self::Latency(milli) => weights.latency = milli,
            Self::Performance(milli) => weights.performance = milli,
        }
    }
}

/// A number from 0 to `most`, times ten to the power of `decimals`.
fn decimal(text: &str, decimals: u32, unit: &'static str, most: u64) -> Result<u64, ScenarioError> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let width = decimals as usize;
    let digits = format!("{whole}{fraction:0<width$}");
    let is_plain = !whole.is_empty()
        && fraction.len() <= width
        && digits.bytes().all(|it| it.is_ascii_digit());
    let value = digits.parse::<u64>().ok();
    let value = value.filter(|value| is_plain && *value <= most * 10_u64.pow(decimals));
    value.ok_or_else(|| ScenarioError::Number {
        text: text.to_owned(),
        unit,
        most,
        decimals,
    })
}

impl Scenario {
    /// The goals to apply, with the weights in them.
    pub(super) fn goals(
        &self,
        kb: &KnowledgeBase,
    ) -> Result<BTreeMap<AppName, Application>, Refusal> {
        let goals = self.goals.iter().map(|it| (it.name.clone(), it.clone()));
        let mut goals: BTreeMap<_, _> = goals.collect();
        for name in &self.weighted {
            let stored = || Some(kb.applications().get(name)?.written().clone());
            let goal = goals.remove(name).or_else(stored);
            let mut goal = goal.ok_or_else(|| Refusal::UnknownApplication(name.clone()))?;
            for weight in &self.weights {
                weight.set(&mut goal.weights);
            }
            let all = goal.weights;
            if [all.energy, all.cost, all.latency, all.performance] == [0; 4] {
                return Err(Refusal::Invalid {
                    path: "weights".to_owned(),
                    problem: format!(
                        "all weights of {name} would be zero: make at least one positive"
                    ),
                });
            }
            goals.insert(name.clone(), goal);
        }
        Ok(goals)
    }

    /// The commands that the agents, the leader and the user would propose.
    pub(super) fn commands(
        &self,
        kb: &KnowledgeBase,
        goals: &BTreeMap<AppName, Application>,
    ) -> Result<Vec<Command>, Vec<Refusal>> {
        let known = |name: &Name| {
            let cluster = kb.clusters().get(name);
            cluster.ok_or_else(|| vec![Refusal::UnknownCluster(name.clone())])
        };
        let mut commands = Vec::new();
        let changed: BTreeSet<&Name> = self.settings.iter().map(|it| &it.cluster).collect();
        for name in changed {
            let cluster = known(name)?;
            // Registering it would bring it back.
            if kb.clusters().is_lost(name) {
                return Err(vec![Refusal::ClusterLost(name.clone())]);
            }
            let mut facts = cluster.facts.clone();
            for setting in self.settings.iter().filter(|it| it.cluster == *name) {
                facts.set_figure(setting.figure, setting.value);
                facts.sources.remove(&setting.figure);
            }
            commands.push(Command::RegisterCluster {
                cluster: name.clone(),
                session: cluster.session,
                facts: Box::new(facts),
                term: 0,
            });
        }
        for name in &self.lost {
            commands.push(Command::Lost {
                cluster: name.clone(),
                session: known(name)?.session,
            });
        }
        // A file's order decides who gets a contested address or quota.
        let in_file: BTreeSet<&AppName> = self.goals.iter().map(|it| &it.name).collect();
        let others = goals.keys().filter(|name| !in_file.contains(name));
        let names = self.goals.iter().map(|it| &it.name).chain(others);
        let ordered = names.filter_map(|name| goals.get(name));
        commands.extend(ordered.map(|goal| Command::Apply(goal.clone().into())));
        for (goal, revision) in &self.fleets {
            let pins = kb.fleets().get(&goal.name).map(|it| &it.pins);
            let sites = fleets::matching(kb, goal).map(|it| it.0);
            let sites = sites.filter(|it| {
                !kb.clusters().is_lost(it) && pins.is_none_or(|pins| !pins.contains_key(*it))
            });
            let step = FleetStep::Update(sites.map(|it| (it.clone(), *revision)).collect());
            commands.push(Command::Apply(goal.clone().into()));
            commands.push(Command::Fleet {
                fleet: goal.name.clone(),
                generation: None,
                step,
            });
        }
        Ok(commands)
    }

    /// The members of the fleets.
    pub(super) fn members<'a>(&'a self, kb: &'a KnowledgeBase) -> impl Iterator<Item = AppName> {
        let goals = self.fleets.iter().map(|it| &it.0);
        goals.flat_map(|goal| fleets::matching(kb, goal).map(|it| member_name(&goal.name, it.0)))
    }

    /// The applications with an instance in a cluster that is lost or gets another figure.
    pub(super) fn residents(&self, kb: &KnowledgeBase) -> BTreeSet<AppName> {
        let index = kb.index();
        let clusters = self.settings.iter().map(|it| &it.cluster).chain(&self.lost);
        let services = clusters.flat_map(|cluster| index.within(cluster));
        services.map(|service| service.app()).collect()
    }

    /// True if a cluster gets better, which concerns the applications outside it too.
    pub(super) fn attracts(&self, kb: &KnowledgeBase) -> bool {
        self.settings.iter().any(|it| {
            let cluster = kb.clusters().get(&it.cluster);
            cluster.is_some_and(|cluster| it.value < cluster.facts.figure(it.figure))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_is_written_in_the_unit_that_users_know() {
        for (key, text, figure, value) in [
            ("edge.carbon", "450", Figure::Carbon, 450),
            ("edge.power", "9.5", Figure::Power, 9_500),
            ("edge.cpu_price", "0.04", Figure::CpuPrice, 40_000),
            ("edge.memory_price", "0", Figure::MemoryPrice, 0),
            ("edge.egress_price", "1", Figure::EgressPrice, 1_000_000),
        ] {
            let setting = Setting::parse(key, text).unwrap();
            assert_eq!((setting.figure, setting.value), (figure, value), "{key}");
        }
        assert_eq!(Weight::parse("energy", "2.5"), Ok(Weight::Energy(2_500)));
    }

    #[test]
    fn a_mistake_is_named_with_its_way_out() {
        for (key, text, words) in [
            ("carbon", "450", "CLUSTER.FIGURE"),
            ("edge.co2", "450", "use carbon, power"),
            ("edge.carbon", "", "gCO2e per kWh"),
            ("edge.carbon", "+4", "gCO2e per kWh"),
            ("edge.carbon", "4.5", "at most 0 decimals"),
            ("edge.cpu_price", "40000", "from 0 to 1000"),
            ("edge.power", "99999999999999999999", "from 0 to 1000"),
        ] {
            let error = Setting::parse(key, text).unwrap_err().to_string();
            assert!(error.contains(words), "{key}={text}: {error}");
        }
        let error = Weight::parse("speed", "1").unwrap_err().to_string();
        assert!(error.contains("use energy, cost"), "{error}");
    }
}
