//! `weft cluster set-values`: the values of many clusters, from a spreadsheet.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::Read,
    path::PathBuf,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use control_api::{
    fleet::{ValuesRequest, ValuesResult},
    http::{Cluster, List},
};
use control_model::{
    goal::{
        decode,
        fleet::{MAX_VALUES_BYTES, values_problem},
    },
    name::Name,
    text::listed,
};
use control_state::clusters::MAX_CLUSTERS;
use weft_explain::show::units::counted;

use crate::{client::ApiRequest, user::Common};

const MAX_BYTES: usize = MAX_CLUSTERS * MAX_VALUES_BYTES;

#[derive(Debug, Args)]
pub(crate) struct SetValues {
    /// A CSV file. Its first column has the clusters, and its first row the names of the values. An empty cell removes a value.
    file: PathBuf,
    #[command(flatten)]
    common: Common,
}

impl SetValues {
    fn read(&self) -> anyhow::Result<BTreeMap<Name, ValuesRequest>> {
        let mut bytes = Vec::new();
        File::open(&self.file)?
            .take(MAX_BYTES as u64 + 1)
            .read_to_end(&mut bytes)?;
        ensure!(
            bytes.len() <= MAX_BYTES,
            "it has more than {MAX_BYTES} bytes: split it"
        );
        let text = decode(&bytes)?;
        let first = text
            .split([',', ';', '\t'])
            .next()
            .unwrap_or_default()
            .trim_matches('"')
            .to_lowercase();
        let known: List<Cluster> = self.common.leads.ask(&ApiRequest::get("/v1/clusters"))?;
        ensure!(
            known.items.iter().all(|it| it.name != first),
            "its first row is that of cluster {first}: begin with the names of the values, as in cluster,currency"
        );
        parse(&text)
    }

    pub(super) fn run(self) -> anyhow::Result<()> {
        let rows = self.read().with_context(|| {
            format!("failed to read {}, so nothing was set", self.file.display())
        })?;
        let mut results = BTreeMap::new();
        for (name, request) in &rows {
            let path = format!("/v1/clusters/{name}/values");
            let result = self
                .common
                .leads
                .ask::<ValuesResult>(&ApiRequest::post(&path).json(request)?);
            let stopped = || {
                format!(
                    "failed at cluster {name}, after {} of {}: repeat the command to set the rest",
                    results.len(),
                    rows.len()
                )
            };
            let result = result.with_context(stopped)?;
            results.insert(name.to_string(), result);
        }
        let absent = Vec::from_iter(
            results
                .iter()
                .filter(|it| it.1.has_not_joined)
                .map(|it| &**it.0),
        );
        if !absent.is_empty() {
            eprintln!(
                "note: these clusters have not joined, and get their values when they do: {}",
                listed(absent.iter().copied())
            );
        }
        let names = BTreeSet::from_iter(rows.values().flat_map(|it| it.values.keys()));
        self.common.write(&results, |all| {
            let changed = all.values().filter(|it| it.changed).count();
            format!(
                "the values {} of {} are set; those of {changed} have changed",
                listed(names.iter().map(|it| it.as_str())),
                counted(all.len(), "cluster")
            )
        })
    }
}

/// Spreadsheets separate cells by commas, or by semicolons or tabs where a comma is the decimal sign.
fn parse(text: &str) -> anyhow::Result<BTreeMap<Name, ValuesRequest>> {
    // The reader miscounts lines that end in CRLF. The last line break shows a quote that is left open.
    let text = &*(text.replace("\r\n", "\n") + "\n");
    let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
    let (text, skipped) = if first.starts_with("sep=") {
        (rest, 1)
    } else {
        (text, 0)
    };
    let mut unquoted = first.split('"').step_by(2).flat_map(str::bytes);
    let delimiter = unquoted.find(|it| b",;\t".contains(it));
    let delimiter =
        delimiter.context("its first row names no value: write it as cluster,NAME,NAME")?;
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .flexible(true)
        .trim(csv::Trim::Headers)
        .from_reader(text.as_bytes());
    let keys = Vec::from_iter(reader.headers()?.iter().skip(1).map(str::to_owned));
    let mut seen = BTreeSet::new();
    if let Some(key) = keys.iter().find(|it| !it.is_empty() && !seen.insert(*it)) {
        bail!("column {key:?} comes twice: keep one");
    }
    let mut rows = BTreeMap::new();
    for record in reader.records() {
        let mut record = record?;
        let line = record.position().map_or(0, csv::Position::line) + skipped;
        ensure!(
            !record.iter().any(|it| it.contains('\n')),
            "line {line}: a cell has a line break: close its quote, or set that value with weft cluster set --value"
        );
        record.trim();
        if record.iter().all(str::is_empty) {
            continue;
        }
        let (found, wanted) = (record.len(), keys.len() + 1);
        ensure!(
            found == wanted,
            "line {line} has {found} cells, and the first row {wanted}: give each row as many"
        );
        let name: Name = record[0].parse().with_context(|| format!("line {line}"))?;
        let cells = keys
            .iter()
            .cloned()
            .zip(record.iter().skip(1).map(str::to_owned));
        let cells = BTreeMap::from_iter(cells.filter(|it| !(it.0.is_empty() && it.1.is_empty())));
        if let Some(problem) = values_problem(&cells) {
            bail!("line {line}: {problem}");
        }
        let values = cells
            .into_iter()
            .map(|(key, it)| (key, Some(it).filter(|it| !it.is_empty())));
        let earlier = rows.insert(
            name.clone(),
            ValuesRequest {
                values: values.collect(),
            },
        );
        ensure!(
            earlier.is_none(),
            "line {line}: cluster {name} comes twice: keep one row"
        );
    }
    ensure!(
        !rows.is_empty(),
        "it has no row below the names of the values: add one for each cluster"
    );
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_of_saving_gives_the_same_values() {
        for text in [
            "shop,price,note\ngraz,\"1,5\",\n",
            "\"shop, name\";price;note;\r\n graz ;1,5;;\r\n;;;\r\n",
            "sep=;\r\nshop;price;note\r\ngraz;1,5;",
            "\"shop\"\t\"price\"\t\"note\"\ngraz\t1,5\t\n\n",
        ] {
            let rows = serde_json::to_value(parse(text).unwrap()).unwrap();
            let wanted =
                serde_json::json!({ "graz": { "values": { "price": "1,5", "note": null } } });
            assert_eq!(rows, wanted, "{text:?}");
        }
    }

    #[test]
    fn a_mistake_is_refused_with_its_place() {
        for (text, wanted) in [
            ("shop\ngraz", "names no value"),
            ("shop,a\n", "no row"),
            ("shop,a,a\ngraz,1,2", "\"a\" comes twice"),
            ("shop,a\ngraz,1\ngraz,2", "line 3: cluster graz comes twice"),
            ("shop,a\nGraz Mitte,1", "line 2"),
            ("shop,a b\ngraz,1", "line 2: \"a b\" is not"),
            ("shop,a\ngraz,1,2", "line 2 has 3 cells"),
            ("shop;a\r\nbern;1\r\ngraz;1;2\r\n", "line 3 has 3 cells"),
            ("shop,a\ngraz,\"open", "line 2: a cell has a line break"),
            (
                "shop,a\ngraz,\"open\nlinz,2\n",
                "line 2: a cell has a line break",
            ),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(wanted), "{text:?}: {error}");
        }
    }
}
