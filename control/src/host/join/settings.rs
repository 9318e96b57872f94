//! Changes to the settings in `/etc/weft`: planned first, and written only if no edit of the operator's is lost.
//!
//! A value is replaced while it is the packaged one. Other lines of an environment file stay. An edited YAML file stays
//! whole if it says what the command was told.

use std::{env, fs, io, os::unix::fs::PermissionsExt, path::PathBuf};

use anyhow::{Context, ensure};
use control_model::goal::decode;
use serde_json::Value;
use weft_identity::files::write_beside;

use super::host::{Host, Start};

/// A file of settings as the package installs it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packaged {
    pub(crate) name: &'static str,
    text: &'static str,
}

macro_rules! packaged {
    ($($constant:ident $name:literal,)*) => {
        $(pub(crate) const $constant: Packaged = Packaged {
            name: $name,
            text: include_str!(concat!("../../../../packaging/etc/", $name)),
        };)*
    };
}

packaged! {
    AGENT_ENV "agent.env",
    AGENT_YAML "agent.yaml",
    LEAD_ENV "lead.env",
    NETMANAGER_ENV "netmanager.env",
    WORKER_ENV "worker.env",
    WORKER_YAML "worker.yaml",
}

/// The daemons need the proxy by which this command reaches the leads.
const PROXY_VARIABLES: [&str; 2] = ["HTTPS_PROXY", "NO_PROXY"];

/// A field of a YAML file and its value.
#[derive(Debug)]
pub(crate) struct Expected {
    path: Vec<String>,
    value: String,
}

impl Expected {
    pub(crate) fn new(path: &[&str], value: &str) -> Self {
        Self {
            path: path.iter().map(|it| (*it).to_owned()).collect(),
            value: value.to_owned(),
        }
    }

    /// The difference from `document`, if there is one.
    fn mismatch(&self, document: &Value) -> Option<String> {
        let found = self.path.iter().try_fold(document, |at, step| match at {
            Value::Array(items) => items.get(step.parse::<usize>().ok()?),
            _ => at.get(step),
        });
        let found = match found {
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
            None => "missing".to_owned(),
        };
        let (path, value) = (self.path.join("."), &self.value);
        (found != *value).then(|| format!("{path} is {found}, not {value}"))
    }
}

#[derive(Debug)]
struct Change {
    path: PathBuf,
    text: String,
    /// The operator's edits that it would replace.
    conflicts: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Settings<'a> {
    pub(crate) host: &'a Host,
    changes: Vec<Change>,
    /// The operator's choices that stay in place of the command's.
    kept: Vec<String>,
}

/// The value of `key` in an environment file; as for systemd, the last line counts.
fn value_of<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let mut values = text.lines().filter_map(|line| assigned(line, key));
    let value = values.next_back()?.trim();
    let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    Some(unquoted('"').or_else(|| unquoted('\'')).unwrap_or(value))
}

fn assigned<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.trim_start()
        .strip_prefix(key)?
        .trim_start()
        .strip_prefix('=')
}

fn with_value(text: &str, key: &str, value: &str) -> String {
    let new = format!("{key}={value}");
    let mut lines: Vec<_> = text.lines().collect();
    match lines.iter().rposition(|it| assigned(it, key).is_some()) {
        Some(last) => lines[last] = &new,
        None => lines.push(&new),
    }
    lines.join("\n") + "\n"
}

impl<'a> Settings<'a> {
    pub(crate) fn new(host: &'a Host) -> Self {
        Self {
            host,
            changes: Vec::new(),
            kept: Vec::new(),
        }
    }

    /// The file's text; the packaged one if it is missing.
    fn read(&self, file: Packaged) -> anyhow::Result<String> {
        let path = self.host.path(file.name);
        match fs::read(&path).and_then(|bytes| Ok(decode(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(file.text.to_owned()),
            read => read.with_context(|| format!("failed to read {}", path.display())),
        }
    }

    /// The present value of `key` in an environment file.
    pub(crate) fn value(&self, file: Packaged, key: &str) -> anyhow::Result<String> {
        Ok(value_of(&self.read(file)?, key)
            .unwrap_or_default()
            .to_owned())
    }

    /// Plans `values` in an environment file, and adds the `options` that its `OPTIONS` lack.
    pub(crate) fn env(
        &mut self,
        file: Packaged,
        values: &[(&str, String)],
        options: &[(&str, String)],
    ) -> anyhow::Result<()> {
        let (mut text, mut conflicts) = (self.read(file)?, Vec::new());
        for (key, value) in values {
            let found = value_of(&text, key).unwrap_or_default();
            if found == value {
                continue;
            }
            // Leads may have joined since this host did.
            let has_grown = *key == "LEADS"
                && found
                    .split(',')
                    .all(|it| value.split(',').any(|own| own == it));
            if !found.is_empty() && !has_grown && Some(found) != value_of(file.text, key) {
                conflicts.push(format!("{key} is {found}, not {value}"));
            }
            text = with_value(&text, key, value);
        }
        for (flag, value) in options {
            let found = value_of(&text, "OPTIONS").unwrap_or_default().to_owned();
            let words: Vec<_> = found
                .split([' ', '\t', '='])
                .filter(|it| !it.is_empty())
                .collect();
            if !words.contains(flag) {
                text = with_value(&text, "OPTIONS", format!("{found} {flag} {value}").trim());
            } else if !words.windows(2).any(|it| it == [*flag, value.as_str()]) {
                conflicts.push(format!("OPTIONS sets {flag} to a value other than {value}"));
                text = with_value(&text, "OPTIONS", &replace_option(&found, flag, value));
            }
        }
        for key in PROXY_VARIABLES
            .into_iter()
            .filter(|_| file.name != LEAD_ENV.name)
        {
            let given = env::var(key).or_else(|_| env::var(key.to_ascii_lowercase()));
            let given = given.unwrap_or_default().replace(char::is_whitespace, "");
            if !given.is_empty() && value_of(&text, key).is_none() {
                text = with_value(&text, key, &given);
            }
        }
        self.plan(file, text, conflicts)
    }

    /// Plans a value that only these commands set.
    pub(crate) fn set(&mut self, file: Packaged, key: &str, value: &str) -> anyhow::Result<()> {
        self.plan(file, with_value(&self.read(file)?, key, value), Vec::new())
    }

    /// Plans `text` for a YAML file, unless it was edited and has the `expected` fields.
    pub(crate) fn yaml(
        &mut self,
        file: Packaged,
        text: String,
        expected: &[Expected],
    ) -> anyhow::Result<()> {
        let found = self.read(file)?;
        // The tar.gz installs below /usr/local.
        if found == text || found.replace("/usr/local", "/usr") == file.text {
            return self.plan(file, text, Vec::new());
        }
        let conflicts: Vec<_> = match serde_saphyr::from_str::<Value>(&found) {
            Ok(document) => expected
                .iter()
                .filter_map(|it| it.mismatch(&document))
                .collect(),
            Err(_) => vec!["it is not YAML".to_owned()],
        };
        if conflicts.is_empty() {
            self.kept
                .push(self.host.path(file.name).display().to_string());
            return Ok(());
        }
        self.plan(file, text, conflicts)
    }

    fn plan(&mut self, file: Packaged, text: String, conflicts: Vec<String>) -> anyhow::Result<()> {
        let path = self.host.path(file.name);
        if !path.exists() || self.read(file)? != text {
            self.changes.push(Change {
                path,
                text,
                conflicts,
            });
        }
        Ok(())
    }

    /// Refuses to replace edits, unless the operator forces it.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let lines = self.changes.iter().flat_map(|change| {
            let path = change.path.display();
            change
                .conflicts
                .iter()
                .map(move |it| format!("\n  {path}: {it}"))
        });
        let lines: String = lines.collect();
        ensure!(
            lines.is_empty() || self.host.force,
            "this host has other settings:{lines}\ncorrect them, or add --force to replace them; nothing was changed"
        );
        Ok(())
    }

    /// Replaces each file atomically.
    pub(crate) fn write(self) -> anyhow::Result<Start> {
        for path in &self.kept {
            eprintln!("keeping {path} as it is: that settings file already exists");
        }
        for change in &self.changes {
            let failed = || format!("failed to write {}", change.path.display());
            change.write().with_context(failed)?;
        }
        Ok(match self.changes.is_empty() {
            true => Start::Keep,
            false => Start::Restart,
        })
    }
}

/// Replaces every occurrence of an option and its value by one at the end.
fn replace_option(options: &str, flag: &str, value: &str) -> String {
    let mut kept = Vec::new();
    let mut words = options.split_whitespace();
    while let Some(word) = words.next() {
        if word == flag {
            words.next();
        } else if assigned(word, flag).is_none() {
            kept.push(word);
        }
    }
    kept.extend([flag, value]);
    kept.join(" ")
}

impl Change {
    fn write(&self) -> io::Result<()> {
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)?;
        }
        if !self.conflicts.is_empty() {
            let old = format!("{}.old", self.path.display());
            fs::copy(&self.path, &old)?;
            eprintln!("the previous settings are in {old}");
        }
        let mode = match value_of(&self.text, PROXY_VARIABLES[0]) {
            // It holds the proxy's password.
            Some(proxy) if proxy.contains('@') => 0o600,
            _ => fs::metadata(&self.path).map_or(0o644, |it| it.permissions().mode() & 0o777),
        };
        write_beside(self.path.clone(), self.text.as_bytes(), mode)?.put()
    }
}

#[cfg(test)]
mod tests {
    use weft_identity::fingerprint;

    use super::*;

    #[test]
    fn a_value_is_read_and_set_as_systemd_reads_it() {
        let text = "# A=0\nA=1\nAB=2\n  A = \"3 4\" \n";
        assert_eq!(value_of(text, "A"), Some("3 4"));
        assert_eq!(with_value(text, "A", "5"), "# A=0\nA=1\nAB=2\nA=5\n");
        assert_eq!(with_value("B=1", "A", "5"), "B=1\nA=5\n");
        assert_eq!(
            replace_option("--a 1 --ab 2 --a=3", "--a", "4"),
            "--ab 2 --a 4"
        );
    }

    /// dpkg stops an upgrade with a question if a file that the operator edited has changed in the package too.
    #[test]
    fn the_packaged_settings_of_release_0_1_0_keep_their_bytes() {
        let all = [AGENT_ENV, AGENT_YAML, LEAD_ENV, NETMANAGER_ENV].map(|it| it.text);
        assert_eq!(
            fingerprint(all.concat().as_bytes()),
            "d21433b80b0fa02f1a0403c7db1b935ce3486860f4e9cd1688f20aaf58691f9a"
        );
    }
}
