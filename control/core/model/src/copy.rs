//! The copies of a volume, and how each is told from the others.
//!
//! A copy carries a [`Stamp`] on its own disk. Stamps are version vectors, so any two tell whether one copy has replaced
//! the other or both have writes of their own. The default stamp stands for every copy without one, as 0.3.0 has left them.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::name::{Atom, Name, is_node_name};

/// The most copies that a stamp remembers. One that it has forgotten counts as diverged, unless the leads know better.
pub const MAX_REPLACED: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// The copy's identity. A move or a restore makes a new copy.
    pub id: u64,
    /// Rises with each instance that is bound to the copy, and when the leads are restored.
    pub generation: u64,
    /// The copies whose writes it holds or a user has given up, each up to a generation. The oldest comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<(u64, u64)>,
}

impl Stamp {
    /// True if nothing was started on `other` since this copy took its place.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let mut known = self.replaces.iter().copied();
        let is_it = |(id, generation)| id == other.id && generation >= other.generation;
        is_it((self.id, self.generation)) || known.any(is_it)
    }

    /// Makes it cover `other`, and all that `other` covers.
    pub fn absorb(&mut self, other: &Self) {
        let all = other.replaces.iter().copied();
        for (id, generation) in all.chain([(other.id, other.generation)]) {
            let known = self.replaces.extract_if(.., |it| it.0 == id).last();
            if id != self.id {
                let generation = known.map_or(generation, |it| it.1.max(generation));
                self.replaces.push((id, generation));
            }
        }
        let excess = self.replaces.len().saturating_sub(MAX_REPLACED);
        self.replaces.drain(..excess);
    }
}

/// A copy's permission to start, with the number of the decision that says so. Numbers are epochs, so a later one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mark {
    Open(u64),
    /// This transfer has begun its final pass, so its target may have newer data.
    Locked(u64),
    /// A user has put another copy in its place. It may hold writes that no other has.
    Replaced(u64),
}

impl Mark {
    #[must_use]
    pub fn number(self) -> u64 {
        let (Self::Open(number) | Self::Locked(number) | Self::Replaced(number)) = self;
        number
    }

    /// True if an order with this [number](crate::copy_order::CopyOrder::transfer) must not start on the copy.
    #[must_use]
    pub fn bars(self, transfer: Option<u64>) -> bool {
        !matches!(self, Self::Open(_)) && transfer < Some(self.number())
    }

    /// The mark after an order with this number was accepted; `None` if it stays.
    #[must_use]
    pub fn opened(own: Option<Self>, transfer: Option<u64>) -> Option<Self> {
        let open = Self::Open(transfer?);
        let is_due = own.is_none_or(|it| it != open && it.number() <= open.number());
        is_due.then_some(open)
    }
}

/// A copy that lies beside its volume's directory, where no instance can mount it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Aside {
    /// All that this transfer has brought so far.
    Incoming(u64),
    /// The volume `name` as it was before a restore or a user's choice.
    Before { name: Name, number: u64 },
}

impl Aside {
    /// The volume name under which 0.3.0 keeps it. Hosts still report it so, for leads and agents that know no other.
    #[must_use]
    pub fn alias(&self) -> Name {
        let text = match self {
            Self::Incoming(number) => format!("incoming-{number}"),
            Self::Before { name, number } => {
                let suffix = format!("-before-{number}");
                let length = 38.min(63 - suffix.len());
                format!("{:.length$}{suffix}", name.as_str())
            }
        };
        text.parse().expect("labels and a number make a label")
    }
}

/// The facts that a copy's own disk holds about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyFacts {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<Mark>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aside: Option<Aside>,
    /// Its last start or write, Unix time. Left out while an instance has it, because each change is a log entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_s: Option<u64>,
    /// True for a claim that Kubernetes deletes as soon as no pod has it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_terminating: bool,
}

impl CopyFacts {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Its stamp, or the one that stands for all copies without.
    #[must_use]
    pub fn stamp_or_default(&self) -> Stamp {
        self.stamp.clone().unwrap_or_default()
    }
}

/// A copy as users name it: `CLUSTER`, `CLUSTER/NODE`, or `CLUSTER/NODE@N` for one that is set aside.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyName {
    pub cluster: Name,
    /// `None` for a claim on Kubernetes.
    pub node: Option<Atom>,
    /// The number of its [`Aside`].
    pub aside: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a copy: write it as in the column COPY of weft get volumes")]
pub struct CopyNameError(String);

impl FromStr for CopyName {
    type Err = CopyNameError;

    fn from_str(text: &str) -> Result<Self, CopyNameError> {
        let parse = || {
            let (place, aside) = match text.split_once('@') {
                Some((place, number)) => (place, Some(number.parse().ok()?)),
                None => (text, None),
            };
            let (cluster, node) = match place.split_once('/') {
                Some((cluster, node)) => (cluster, Some(is_node_name(node).then(|| node.into())?)),
                None => (place, None),
            };
            let cluster = cluster.parse().ok()?;
            Some(Self {
                cluster,
                node,
                aside,
            })
        };
        parse().ok_or_else(|| CopyNameError(text.to_owned()))
    }
}

impl fmt::Display for CopyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cluster)?;
        self.node.iter().try_for_each(|it| write!(f, "/{it}"))?;
        self.aside.iter().try_for_each(|it| write!(f, "@{it}"))
    }
}
