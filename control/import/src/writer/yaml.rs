//! Lays YAML out as people do: short collections on one line, text of several lines as a block, quotes only where needed.

use control_model::text::{printable, printable_lines};

/// The longest collection on one line.
const MAX_FLOW_BYTES: usize = 100;
/// YAML 1.2, section 7.4.2, limits a key without `?` to 1,024 characters.
const MAX_KEY_BYTES: usize = 1_000;

#[derive(Clone)]
pub(super) enum Yaml {
    /// Left out, with its key.
    Absent,
    /// A number, quantity or fixed word.
    Bare(String),
    Text(String),
    List(Vec<Yaml>),
    Map(Vec<(String, Yaml)>),
}

pub(super) fn bare(value: impl ToString) -> Yaml {
    Yaml::Bare(value.to_string())
}

pub(super) fn text(value: impl ToString) -> Yaml {
    Yaml::Text(value.to_string())
}

pub(super) fn maybe<T>(value: Option<T>, write: impl FnOnce(T) -> Yaml) -> Yaml {
    value.map_or(Yaml::Absent, write)
}

/// Absent if it is the default.
pub(super) fn unless<T: PartialEq + ToString>(value: T, default: T) -> Yaml {
    maybe((value != default).then_some(value), bare)
}

/// Absent if it is empty.
pub(super) fn list<T>(items: impl IntoIterator<Item = T>, write: impl FnMut(T) -> Yaml) -> Yaml {
    let items: Vec<_> = items.into_iter().map(write).collect();
    maybe((!items.is_empty()).then_some(items), Yaml::List)
}

/// Absent if all its values are.
pub(super) fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Yaml)>) -> Yaml {
    let present = entries
        .into_iter()
        .filter(|it| !matches!(it.1, Yaml::Absent));
    let entries: Vec<_> = present
        .map(|(key, value)| (key.to_owned(), value))
        .collect();
    maybe((!entries.is_empty()).then_some(entries), Yaml::Map)
}

impl From<serde_json::Value> for Yaml {
    fn from(value: serde_json::Value) -> Self {
        use serde_json::Value;
        match value {
            Value::String(value) => Self::Text(value),
            Value::Array(items) => Self::List(items.into_iter().map(Self::from).collect()),
            Value::Object(entries) => Self::Map(
                entries
                    .into_iter()
                    .map(|(key, it)| (key, it.into()))
                    .collect(),
            ),
            other => bare(other),
        }
    }
}

impl Yaml {
    pub(super) fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::Absent }
    }

    /// Writes a collection with one entry a line. The first line is indented already.
    pub(super) fn block(&self, indent: usize, out: &mut String) {
        let margin = |i: usize| " ".repeat(if i == 0 { 0 } else { indent });
        if let Self::List(items) = self {
            for (i, item) in items.iter().enumerate() {
                *out += &format!("{}-", margin(i));
                item.value(" ", indent + 2, out);
            }
        } else if let Self::Map(entries) = self {
            for (i, (key, value)) in entries.iter().enumerate() {
                *out += &match scalar(key) {
                    key if key.len() > MAX_KEY_BYTES => {
                        format!("{}? {key}\n{}:", margin(i), margin(1))
                    }
                    key => format!("{}{key}:", margin(i)),
                };
                value.value(&format!("\n{}  ", margin(1)), indent + 2, out);
            }
        }
    }

    fn value(&self, before_block: &str, indent: usize, out: &mut String) {
        if let Some(line) = self.flow(2) {
            *out += &format!(" {line}\n");
        } else if let Self::Text(text) = self {
            *out += if text.ends_with('\n') {
                " |\n"
            } else {
                " |-\n"
            };
            for line in text.lines() {
                *out += &format!(
                    "{}{line}\n",
                    " ".repeat(if line.is_empty() { 0 } else { indent })
                );
            }
        } else {
            *out += before_block;
            self.block(indent, out);
        }
    }

    /// Its one-line form, if that is short and has at most `depth` levels.
    fn flow(&self, depth: usize) -> Option<String> {
        let inner = |it: &Self| it.flow(depth.checked_sub(1)?);
        let line = match self {
            Self::Absent => "null".to_owned(),
            Self::Bare(word) => return Some(word.clone()),
            Self::Text(text) => return (!is_block(text)).then(|| scalar(text)),
            Self::List(items)
                if items.len() > 1 && items.iter().any(|it| matches!(it, Self::Map(_))) =>
            {
                return None;
            }
            Self::List(items) => format!(
                "[{}]",
                items
                    .iter()
                    .map(inner)
                    .collect::<Option<Vec<_>>>()?
                    .join(", ")
            ),
            Self::Map(entries) if entries.is_empty() => "{}".to_owned(),
            Self::Map(entries) => {
                let entries = entries
                    .iter()
                    .map(|(key, it)| Some(format!("{}: {}", scalar(key), inner(it)?)));
                format!("{{ {} }}", entries.collect::<Option<Vec<_>>>()?.join(", "))
            }
        };
        (line.len() <= MAX_FLOW_BYTES).then_some(line)
    }
}

/// True for characters that YAML or a terminal would not pass as they are.
fn needs_escape(c: char) -> bool {
    let mut buffer = [0; 4];
    let text = &*c.encode_utf8(&mut buffer);
    c.is_control()
        || matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
        || printable(text) != text
}

fn is_block(text: &str) -> bool {
    let body = text.strip_suffix('\n').unwrap_or(text);
    body.contains('\n')
        && body.trim() == body
        && printable_lines(body) == body
        && !body.contains(|c| c != '\n' && c != '\t' && needs_escape(c))
}

fn scalar(text: &str) -> String {
    const KEYWORDS: &str = "true false yes no on off y n null nan inf infinity";
    let start = text
        .strip_prefix("--")
        .or(text.strip_prefix('-'))
        .unwrap_or(text);
    let is_plain = start.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"_-./:=@+".contains(&b))
        && !text.ends_with([':', '-'])
        && !KEYWORDS.split(' ').any(|it| it.eq_ignore_ascii_case(start));
    if is_plain {
        return text.to_owned();
    }
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(c.escape_default()),
            c if !needs_escape(c) => quoted.push(c),
            '\0'..='\u{ffff}' => quoted += &format!("\\u{:04x}", u32::from(c)),
            c => quoted += &format!("\\U{:08x}", u32::from(c)),
        }
    }
    quoted + "\""
}
