//! Writes a goal as a goal file that parses to the same goal.
//!
//! It lays YAML out as people do: short collections on one line, text of several lines as a block, quotes only where needed.

pub(crate) use control_model::goal::fields::Calls;
use control_model::{
    goal::{
        Application,
        fields::{self, Value},
    },
    text::{printable, printable_lines},
};

/// The longest collection on one line.
const MAX_FLOW_BYTES: usize = 100;
/// YAML 1.2, section 7.4.2, limits a key without `?` to 1,024 characters.
const MAX_KEY_BYTES: usize = 1_000;

/// One document, which ends with a line break.
#[must_use]
pub fn write(application: &Application) -> String {
    write_with(application, Calls::of(application))
}

pub(crate) fn write_with(application: &Application, calls: Calls) -> String {
    let mut out = String::new();
    block(&fields::document(application, calls), 0, &mut out);
    out
}

/// Writes a collection with one entry a line. The first line is indented already.
fn block(collection: &Value, indent: usize, out: &mut String) {
    let margin = |i: usize| " ".repeat(if i == 0 { 0 } else { indent });
    if let Value::List(items) = collection {
        for (i, item) in items.iter().enumerate() {
            *out += &format!("{}-", margin(i));
            entry(item, " ", indent + 2, out);
        }
    } else if let Value::Map(entries) = collection {
        for (i, (key, value)) in entries.iter().enumerate() {
            *out += &match scalar(key) {
                key if key.len() > MAX_KEY_BYTES => {
                    format!("{}? {key}\n{}:", margin(i), margin(1))
                }
                key => format!("{}{key}:", margin(i)),
            };
            entry(value, &format!("\n{}  ", margin(1)), indent + 2, out);
        }
    }
}

fn entry(value: &Value, before_block: &str, indent: usize, out: &mut String) {
    if let Some(line) = flow(value, 2) {
        *out += &format!(" {line}\n");
    } else if let Value::Text(text) = value {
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
        block(value, indent, out);
    }
}

/// The one-line form, if that is short and has at most `depth` levels.
fn flow(value: &Value, depth: usize) -> Option<String> {
    let inner = |it: &Value| flow(it, depth.checked_sub(1)?);
    let line = match value {
        Value::Absent | Value::Several(_) | Value::Hidden(_) => "null".to_owned(),
        Value::Bare(word) => return Some(word.clone()),
        Value::Text(text) => return (!is_block(text)).then(|| scalar(text)),
        Value::List(items)
            if items.len() > 1 && items.iter().any(|it| matches!(it, Value::Map(_))) =>
        {
            return None;
        }
        Value::List(items) => format!(
            "[{}]",
            items
                .iter()
                .map(inner)
                .collect::<Option<Vec<_>>>()?
                .join(", ")
        ),
        Value::Map(entries) if entries.is_empty() => "{}".to_owned(),
        Value::Map(entries) => {
            let entries = entries
                .iter()
                .map(|(key, it)| Some(format!("{}: {}", scalar(key), inner(it)?)));
            format!("{{ {} }}", entries.collect::<Option<Vec<_>>>()?.join(", "))
        }
    };
    (line.len() <= MAX_FLOW_BYTES).then_some(line)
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
