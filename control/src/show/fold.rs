//! The folded forms of `weft get` and `weft status`.

use control_api::{
    http::{
        Application, Binding, Cluster, Condition, Link, List, Migration, Node, Partition, Service,
        Severity, Status,
    },
    volume::Volume,
};
use control_model::{catalogue::MessageCode, report::PathState, text::listed};
use weft_explain::fold::{BURST_GAP_MS, Folding, Likeness, fit, like_this};

use super::{
    JudgedApplication, LoadedService, Rows, status,
    table::{table, with_caveats},
    units::{counted, moment},
};

// Together with the other lines of their commands, these fit 40 lines.
const MAX_ROWS: usize = 20;
const MAX_NOTES: usize = 9;
const MAX_BREAKS: usize = 3;

/// A kind that `weft get` selects and folds.
pub(crate) trait Listed: Rows {
    /// Its clusters. Without any, its workloads decide whether it is selected.
    fn clusters(&self) -> Vec<&str> {
        Vec::new()
    }
    fn workloads(&self) -> Vec<String> {
        self.row().into_iter().take(1).collect()
    }
    /// The way in which it is out of the ordinary.
    fn trouble(&self) -> Option<String> {
        let notes = self.notes();
        (!notes.is_empty()).then(|| notes.join(" "))
    }
    /// The code whose remedy is shown below the list.
    fn code(&self) -> Option<MessageCode> {
        None
    }
}

impl Listed for Cluster {
    fn clusters(&self) -> Vec<&str> {
        vec![&self.name]
    }

    fn trouble(&self) -> Option<String> {
        let all = [
            (self.is_offline, "offline"),
            (self.lost_since_ms.is_some(), "lost"),
            (self.leaving_since_ms.is_some(), "leaving"),
            (self.drained_since_ms.is_some(), "drained"),
            (self.nodes == 0, "without a node"),
            (self.ready < self.nodes, "with nodes that are not ready"),
            (self.without_ipv4.is_some(), "without IPv4"),
        ];
        Some(all.iter().find(|it| it.0)?.1.to_owned())
    }
}

impl Listed for Node {
    fn clusters(&self) -> Vec<&str> {
        vec![&self.cluster]
    }

    fn trouble(&self) -> Option<String> {
        let mut paths = self.paths.iter();
        let is_cut = paths.any(|it| it.state == PathState::Unreachable && !it.is_peer_down);
        let state = self.row().pop()?;
        (!self.ready || is_cut || state != "active")
            .then(|| format!("{} {} {state} {is_cut}", self.ready, self.is_offline))
    }
}

impl Listed for Binding {
    fn clusters(&self) -> Vec<&str> {
        vec![&self.cluster]
    }

    fn trouble(&self) -> Option<String> {
        let is_sound = self.state == "active" && self.phase == "ready" && self.reason.is_empty();
        (!is_sound && self.exit_code != Some(0))
            .then(|| format!("{} {} {}", self.state, self.phase, self.reason))
    }

    fn code(&self) -> Option<MessageCode> {
        match self.phase.as_str() {
            "unknown" => Some(MessageCode::ClusterLost),
            "refused" => Some(MessageCode::StartRefused),
            "completed" if self.exit_code != Some(0) => Some(MessageCode::JobFailed),
            _ if self.state != "active" || self.reason.is_empty() || self.is_pulling => None,
            "starting" => Some(MessageCode::Starting),
            "not_ready" => Some(MessageCode::NotReady),
            _ => None,
        }
    }
}

impl Listed for Migration {
    fn clusters(&self) -> Vec<&str> {
        vec![&self.from, &self.to]
    }

    fn trouble(&self) -> Option<String> {
        let failure = self.failure.as_deref().unwrap_or_default();
        (self.state != "done").then(|| format!("{} {failure}", self.state))
    }

    fn code(&self) -> Option<MessageCode> {
        self.failure.is_some().then_some(MessageCode::MoveFailed)
    }
}

impl Listed for Volume {
    fn clusters(&self) -> Vec<&str> {
        vec![&self.cluster]
    }

    fn trouble(&self) -> Option<String> {
        let problem = self.problem.as_ref().or(self.backup_failure.as_ref());
        (self.state != "in_use" || problem.is_some()).then(|| format!("{} {problem:?}", self.state))
    }

    fn code(&self) -> Option<MessageCode> {
        match (&self.problem, &self.backup_failure) {
            (Some(_), _) => Some(MessageCode::CopyInDoubt),
            (None, Some(_)) => Some(MessageCode::BackupFailed),
            (None, None) => None,
        }
    }
}

impl Listed for Application {
    fn trouble(&self) -> Option<String> {
        (self.ready + self.completed < self.wanted).then(String::new)
    }
}

impl Listed for JudgedApplication {
    fn trouble(&self) -> Option<String> {
        unhealthy(self.condition.as_ref()).or_else(|| self.application.trouble())
    }
}

impl Listed for Service {
    fn clusters(&self) -> Vec<&str> {
        self.clusters.iter().map(String::as_str).collect()
    }

    fn trouble(&self) -> Option<String> {
        (self.ready + self.completed < self.wanted).then(String::new)
    }
}

impl Listed for LoadedService {
    fn clusters(&self) -> Vec<&str> {
        self.service.clusters()
    }

    fn trouble(&self) -> Option<String> {
        unhealthy(self.condition.as_ref()).or_else(|| self.service.trouble())
    }
}

impl Listed for Link {
    fn workloads(&self) -> Vec<String> {
        vec![self.from.clone(), self.to.clone()]
    }
}

impl Listed for Partition {}

fn unhealthy(condition: Option<&Condition>) -> Option<String> {
    let condition = condition.filter(|it| it.severity > Severity::Ok)?;
    Some(format!("{} {}", condition.code, condition.cause))
}

fn groups<'a, T: Listed>(folding: &Folding, items: &'a [T]) -> Vec<Vec<&'a T>> {
    folding.groups(items, |it| {
        let (trouble, clusters) = (it.trouble(), it.clusters().join(" "));
        Likeness {
            rank: u8::from(trouble.is_none()),
            text: format!("{clusters} {}", trouble.unwrap_or_default()),
            // One cluster's many workloads would make a burst of each single loss.
            since_ms: folding
                .lost_since_ms(&clusters)
                .filter(|_| !T::IS_NAMESPACED),
        }
    })
}

/// A table with one row for each group, and its notes likewise.
pub(crate) fn folded_list<T: Listed>(list: &List<T>, folding: &Folding) -> String {
    folded(list, folding, T::HEADER, T::row, Vec::new())
}

pub(crate) fn folded_wide_list<T: Listed>(list: &List<T>, folding: &Folding) -> String {
    let header = [T::HEADER, T::WIDE_HEADER].concat();
    let row = |it: &T| [it.row(), it.wide_row()].concat();
    folded(list, folding, &header, row, T::wide_notes(&list.items))
}

fn folded<T: Listed>(
    list: &List<T>,
    folding: &Folding,
    header: &[&str],
    row: fn(&T) -> Vec<String>,
    mut notes: Vec<String>,
) -> String {
    let mut groups = groups(folding, &list.items);
    let dropped = fit(&mut groups, MAX_ROWS);
    let rows = groups.iter().map(|group| {
        let mut cells = row(group[0]);
        for other in &group[1..] {
            for (cell, other) in cells.iter_mut().zip(row(other)).skip(1) {
                *cell = shared_words(cell, &other);
            }
        }
        if group.len() > 1 {
            cells[0] += &format!(" and {} more", group.len() - 1);
        }
        cells
    });
    let mut lines = vec![table(header, rows)];
    lines.extend((dropped > 0).then(|| format!("and {dropped} more")));
    notes.extend(list.items.iter().flat_map(T::notes));
    notes.extend(T::summary(&list.items));
    let mut notes = folding.groups(&notes, |it| Likeness {
        text: it.clone(),
        ..Likeness::default()
    });
    let dropped = fit(&mut notes, MAX_NOTES);
    lines.extend(notes.iter().map(|it| like_this(it.len(), it[0])));
    lines.extend((dropped > 0).then(|| format!("and {}", counted(dropped, "more note"))));
    lines.push(format!(
        "{} rows are folded, with * where they differ: --all lists each, and -l selects by label",
        list.items.len()
    ));
    with_caveats(lines.join("\n"), list)
}

/// Replaces the words that differ by `*`, or the whole cell if the two have different forms.
fn shared_words(a: &str, b: &str) -> String {
    if a != b && (a.contains('\n') || a.split(' ').count() != b.split(' ').count()) {
        return "*".to_owned();
    }
    let words = a.split(' ').zip(b.split(' '));
    Vec::from_iter(words.map(|(a, b)| if a == b { a } else { "*" })).join(" ")
}

/// The status, with a line for each cluster of a large mesh that is not simply ready.
pub(crate) fn whole_status((leads, clusters): &(Status, Vec<Cluster>)) -> String {
    let troubled = clusters.iter().filter(|it| it.trouble().is_some());
    let lines = troubled.map(|it| cluster_line(&[it]));
    with_clusters(leads, clusters, lines.collect())
}

/// The status, in a large mesh with one line for the clusters and one break for the paths that are alike.
pub(crate) fn folded_status((leads, clusters): &(Status, Vec<Cluster>)) -> String {
    let (folding, mut leads) = (Folding::of(clusters), leads.clone());
    if let Some(paths) = leads.paths.as_mut().filter(|_| folding.is_large_mesh()) {
        let breaks = folding.groups(&paths.breaks, |it| Likeness {
            text: format!("{} {}", it.clusters.join(" "), it.reason),
            ..Likeness::default()
        });
        paths.breaks = Vec::from_iter(breaks.iter().take(MAX_BREAKS).map(|it| it[0].clone()));
    }
    let mut groups = groups(&folding, clusters);
    groups.retain(|it| it[0].trouble().is_some());
    let dropped = fit(&mut groups, MAX_NOTES);
    let more = (dropped > 0).then(|| format!("and {dropped} more: --all lists each"));
    let lines = groups.iter().map(|it| cluster_line(it)).chain(more);
    with_clusters(&leads, clusters, lines.collect())
}

fn with_clusters(leads: &Status, clusters: &[Cluster], lines: Vec<String>) -> String {
    let mut text = status(leads);
    if Folding::of(clusters).is_large_mesh() || clusters.iter().any(|it| it.is_offline) {
        let ready = clusters.iter().filter(|it| it.state == "ready").count();
        text += &format!("\nclusters  {ready} of {} connected", clusters.len());
        text.extend(lines.iter().map(|it| format!("\n{:10}{it}", "")));
    }
    text
}

/// As in `412 edge clusters lost since 2027-01-15 09:14:03 UTC: a, b and 410 more`. The group is ordered by time.
fn cluster_line(group: &[&Cluster]) -> String {
    let (first, last) = (group[0], group[group.len() - 1]);
    let since = match first.lost_since_ms.zip(last.lost_since_ms) {
        Some((from, to)) if to - from > BURST_GAP_MS => {
            format!(" between {} and {} UTC", moment(from), moment(to))
        }
        Some((from, _)) => format!(" since {} UTC", moment(from)),
        None => String::new(),
    };
    format!(
        "{} {}{since}: {}",
        counted(group.len(), &format!("{:?} cluster", first.tier)).to_lowercase(),
        first.trouble().unwrap_or_default(),
        listed(group.iter().map(|it| it.name.as_str()))
    )
}

#[cfg(test)]
mod tests;
