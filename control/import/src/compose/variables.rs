//! Interpolation, and the files that set variables: `.env` and `env_file`.

use std::{collections::BTreeMap, io::ErrorKind};

use control_model::goal::size::MAX_DEPTH;

use super::{Project, disk};
use crate::{
    input::{Host, Input, Origin},
    report::{Report, Severity},
    service::{Content, ServiceDraft, is_variable},
    tree::NODE_BYTES,
};

type Values = BTreeMap<String, String>;

/// The host's variables, then those of `.env`.
#[derive(Clone)]
pub(super) struct Variables<'a> {
    pub(super) host: &'a dyn Host,
    pub(super) report: &'a Report,
    pub(super) defaults: Values,
}

impl<'a> Variables<'a> {
    pub(super) fn new(host: &'a dyn Host, report: &'a Report) -> Self {
        Self {
            host,
            report,
            defaults: Values::new(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.host
            .variable(name)
            .or_else(|| self.defaults.get(name).cloned())
    }

    /// Adds the `.env` beside a Compose file, below the variables that are known already.
    pub(super) fn load(&mut self, file: &Origin) {
        match disk::input(file, ".env", self.host, self.report) {
            Ok(input) => {
                let mut values = Values::new();
                self.parse(&input, &mut values);
                values.append(&mut self.defaults);
                self.defaults = values;
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
            }
            Err(error) => self.report.add(
                Severity::Refused,
                file,
                &format!("failed to read .env: {error}"),
            ),
        }
    }

    pub(super) fn interpolate(&self, text: &str, origin: &Origin) -> String {
        self.interpolate_with(text, origin, &Values::new())
    }

    fn interpolate_with(&self, text: &str, origin: &Origin, earlier: &Values) -> String {
        self.expand(text, origin, earlier, 0)
            .unwrap_or_else(|reason| {
                self.report.add(Severity::Refused, origin, &reason);
                text.to_owned()
            })
    }

    fn expand(
        &self,
        mut rest: &str,
        origin: &Origin,
        earlier: &Values,
        depth: usize,
    ) -> Result<String, String> {
        const MALFORMED: &str = "invalid variable reference after ${: write ${NAME} or ${NAME:-default}, or $$ for a dollar sign";
        let mut out = String::new();
        while let Some((before, after)) = rest.split_once('$') {
            out += before;
            let (name, modifier);
            if let Some(inner) = after.strip_prefix('{') {
                let end = closing_brace(inner)
                    .filter(|_| depth < MAX_DEPTH)
                    .ok_or(MALFORMED)?;
                (name, modifier) = split_name(&inner[..end]).ok_or(MALFORMED)?;
                rest = &inner[end + 1..];
            } else if let Some(parts) = split_name(after) {
                ((name, rest), modifier) = (parts, "");
            } else {
                out.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            }
            let value = self.get(name).or_else(|| earlier.get(name).cloned());
            let value = value.filter(|it| !(it.is_empty() && modifier.starts_with(':')));
            let operator = modifier
                .strip_prefix(':')
                .unwrap_or(modifier)
                .split_at_checked(1);
            let value = match (operator, value) {
                (None, value) if modifier.is_empty() => value.unwrap_or_else(|| {
                    // In a file of variables, the "name" may be the end of a password.
                    let name = if origin.path.is_empty() {
                        "a variable"
                    } else {
                        name
                    };
                    self.report.add(
                        Severity::Info,
                        origin,
                        &format!("{name} is not set, and is empty as in Compose: export it, or set it in .env; sudo needs -E to keep it"),
                    );
                    String::new()
                }),
                (Some(("-" | "?", _)), Some(value)) => value,
                (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => {
                    self.expand(word, origin, earlier, depth + 1)?
                }
                (Some(("+", _)), None) => String::new(),
                (Some(("?", message)), None) => {
                    return Err(format!(
                        "{name} is required ({message}): set it in your shell or in .env"
                    ));
                }
                _ => return Err(MALFORMED.to_owned()),
            };
            if !self.report.spend(origin, value.len()) {
                break;
            }
            out += &value;
        }
        Ok(out + rest)
    }

    /// Adds the variables of a file to `values`.
    fn parse(&self, input: &Input, values: &mut Values) {
        let (file, text) = (
            Origin::of(input),
            input.text.replace("\r\n", "\n").replace('\r', "\n"),
        );
        let (mut rest, mut line) = (&*text, 1);
        while !rest.is_empty() && self.report.spend(&file, NODE_BYTES) {
            let origin = file.at(line);
            let Some(after) = self.assignment(rest, &origin, values) else {
                return self.report.add(
                    Severity::Refused,
                    &origin,
                    "invalid variable definition: write NAME=value in UTF-8, and close its quotes",
                );
            };
            let after = after.split_once('\n').map_or("", |it| it.1);
            line += rest[..rest.len() - after.len()].matches('\n').count() as u64;
            rest = after;
        }
    }

    /// Reads the statement with which `text` begins; returns the text from some point of its last line on.
    fn assignment<'t>(
        &self,
        text: &'t str,
        origin: &Origin,
        values: &mut Values,
    ) -> Option<&'t str> {
        const BLANKS: [char; 2] = [' ', '\t'];
        let is_end = |rest: &str| {
            matches!(
                rest.trim_start_matches(BLANKS).chars().next(),
                None | Some('\n' | '#')
            )
        };
        if is_end(text) {
            return Some(text);
        }
        let text = text.trim_start_matches(BLANKS);
        let text = text.strip_prefix("export ").unwrap_or(text);
        let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
        let name = Some(name.trim()).filter(|it| !it.is_empty() && !it.contains(BLANKS))?;
        let Some(written) = rest.strip_prefix(['=', ':']) else {
            values.extend(
                self.get(name)
                    .filter(|it| self.report.spend(origin, it.len()))
                    .map(|it| (name.to_owned(), it)),
            );
            return Some(rest);
        };
        let (template, rest) = match written.trim_start_matches(BLANKS) {
            quoted if quoted.starts_with(['"', '\'']) => {
                unquote(quoted).filter(|it| is_end(it.1))?
            }
            _ => (
                written
                    .split('\n')
                    .next()?
                    .split(" #")
                    .next()?
                    .trim()
                    .to_owned(),
                written,
            ),
        };
        let value = self.interpolate_with(&template, origin, values);
        values.insert(name.to_owned(), value);
        (!template.contains(char::REPLACEMENT_CHARACTER)).then_some(rest)
    }
}

/// The quoted value with which `text` begins, ready for interpolation, and the text after it.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut chars, mut value) = (text.chars(), String::new());
    let quote = chars.next()?;
    loop {
        match (chars.next()?, quote) {
            (c, _) if c == quote => return Some((value, chars.as_str())),
            ('$', '\'') => value += "$$",
            ('\\', _) => match (chars.next()?, quote) {
                (c, _) if c == quote => value.push(c),
                ('n', '"') => value.push('\n'),
                ('r', '"') => value.push('\r'),
                ('t', '"') => value.push('\t'),
                ('\\', '"') => value.push('\\'),
                ('$', '"') => value += "$$",
                ('$', _) => value += "\\$$",
                (c, _) => value.extend(['\\', c]),
            },
            (c, _) => value.push(c),
        }
    }
}

fn split_name(text: &str) -> Option<(&str, &str)> {
    let end = text
        .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .unwrap_or(text.len());
    (end > 0 && !text.starts_with(|c: char| c.is_ascii_digit())).then(|| text.split_at(end))
}

fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 1;
    text.bytes().position(|byte| {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        depth == 0
    })
}

impl<'a> Project<'a> {
    pub(super) fn environment(&self, service: &mut ServiceDraft<'a>) {
        let (files, mut values) = (service.source.get("env_file"), Values::new());
        for file in files.items() {
            let (path, is_optional, is_raw) = match file.is_map() {
                true => (
                    file.require("path"),
                    file.get("required").flag() == Some(false),
                    file.get("format").word() == Some("raw"),
                ),
                false => (file, false, false),
            };
            let Some(path) = path.word() else { continue };
            match disk::input(file.origin, path, self.host, file.report) {
                Ok(input) if is_raw => {
                    let pairs = input
                        .text
                        .lines()
                        .filter(|it| !it.starts_with('#'))
                        .filter_map(|it| it.split_once('='));
                    values.extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
                }
                Ok(input) => self.variables.parse(&input, &mut values),
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    file.refuse(format!("failed to read {path}: {error}"))
                }
                Err(_) if is_optional => {}
                Err(error) => file.refuse(format!(
                    "failed to read {path}: {error}; provide it, or write required: false"
                )),
            }
        }
        for (name, value) in values {
            service.set_variable(files, &name, Content::Text(value));
        }
        for (name, field) in service.source.get("environment").entries() {
            let inherited = || self.variables.get(name).filter(|it| field.spend(it.len()));
            if let Some(value) = field.text().map(str::to_owned).or_else(inherited) {
                service.set_variable(field, name, Content::Text(value));
            } else {
                service.env.remove(name);
                service
                    .options
                    .unset_env
                    .extend(is_variable(name).then(|| name.to_owned()));
                field.info("has no value in your shell or in .env, and stays unset as in Compose");
            }
        }
    }
}
