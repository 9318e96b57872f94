//! The places besides the workspace's manifest that state Weft's version.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{CHART, OPENAPI, read};

/// The texts of the files.
#[derive(Debug)]
pub(super) struct Versions {
    chart: String,
    values: String,
    openapi: String,
    changelog: String,
}

impl Versions {
    pub(super) fn read() -> Result<Self> {
        Ok(Self {
            chart: read(&format!("{CHART}/Chart.yaml"))?,
            values: read(&format!("{CHART}/values.yaml"))?,
            openapi: read(OPENAPI)?,
            changelog: read("CHANGELOG.md")?,
        })
    }

    /// Names every place that differs from `version`. Only without a tag may the changelog call it unreleased.
    pub(super) fn check(&self, version: &str, tag: Option<&str>) -> Result<()> {
        let openapi: Value = serde_json::from_str(&self.openapi)?;
        let image_tag = after(&self.values, "image:").and_then(|it| it.rsplit(':').next());
        let heading = after(&self.changelog, "## ").map(|it| match tag {
            Some(_) => it,
            None => it.trim_end_matches(" (unreleased)"),
        });
        let stated = [
            ("version in Chart.yaml", after(&self.chart, "version:")),
            (
                "appVersion in Chart.yaml",
                after(&self.chart, "appVersion:"),
            ),
            ("the image's tag in values.yaml", image_tag),
            (
                "info.version in openapi.json",
                openapi["info"]["version"].as_str(),
            ),
            ("the first heading in CHANGELOG.md", heading),
        ];
        let mut differences = Vec::new();
        for (place, found) in stated {
            match found {
                Some(found) if found == version => {}
                Some(found) => differences.push(format!("{place} is {found:?}: write {version}")),
                None => differences.push(format!("{place} is missing: write {version}")),
            }
        }
        if let Some(tag) = tag.filter(|it| it.strip_prefix('v') != Some(version)) {
            differences.push(format!("the tag is {tag:?}: name it v{version}"));
        }
        ensure!(
            differences.is_empty(),
            "the workspace's version is {version}, but\n  {}",
            differences.join("\n  ")
        );
        Ok(())
    }
}

/// The rest of the first line that begins with `prefix`, without quotes.
fn after<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(prefix))?;
    Some(rest.trim().trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::package::VERSION;

    fn files(heading: &str) -> Versions {
        Versions {
            chart: "apiVersion: v2\nversion: 1.2.0\nappVersion: \"1.2.0\"\n".into(),
            values: "image: localhost/weft:1.2.0\nimagePullPolicy: Never\n".into(),
            openapi: r#"{ "info": { "version": "1.2.0" } }"#.into(),
            changelog: format!("# Changelog\n\n## {heading}\n\n### Added\n\n## 1.1.0\n"),
        }
    }

    #[test]
    fn the_files_of_this_repository_agree() {
        Versions::read().unwrap().check(VERSION, None).unwrap();
    }

    #[test]
    fn a_tag_needs_its_version_and_a_changelog_that_calls_it_released() {
        for (heading, tag, is_accepted) in [
            ("1.2.0", None, true),
            ("1.2.0", Some("v1.2.0"), true),
            ("1.2.0", Some("1.2.0"), false),
            ("1.2.0", Some("v1.2.0-rc1"), false),
            ("1.2.0 (unreleased)", None, true),
            ("1.2.0 (unreleased)", Some("v1.2.0"), false),
            ("1.2.01", None, false),
        ] {
            let checked = files(heading).check("1.2.0", tag);
            assert_eq!(checked.is_ok(), is_accepted, "{heading}, {tag:?}");
        }
    }

    #[test]
    fn every_place_that_differs_is_named() {
        let mut files = files("1.2.0");
        files.chart = "version: 1.2.0\n".into();
        let error = files.check("1.1.0", Some("v1.2.0")).unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"the workspace's version is 1.1.0, but
  version in Chart.yaml is "1.2.0": write 1.1.0
  appVersion in Chart.yaml is missing: write 1.1.0
  the image's tag in values.yaml is "1.2.0": write 1.1.0
  info.version in openapi.json is "1.2.0": write 1.1.0
  the first heading in CHANGELOG.md is "1.2.0": write 1.1.0
  the tag is "v1.2.0": name it v1.1.0"#
        );
    }
}
