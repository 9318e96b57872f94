//! Turns the parser's errors into messages with the field, the offending text and a way out.

use std::ops::ControlFlow;

use serde_saphyr::Location;

use super::walk::walk;
use crate::{goal::GoalError, text::shortened};

/// Characters of a line that are quoted.
const QUOTED: usize = 120;
/// Bytes of the parser's own message, which may list all fields of a service.
const PROBLEM_BYTES: usize = 1_050;

pub(super) fn explain(text: &str, error: &serde_saphyr::Error) -> GoalError {
    let message = error.to_string();
    let problem = problem(&message);
    let location = error.location();
    let written = location.and_then(|location| written(text, location));
    let advice = advice(problem, written.as_deref().unwrap_or_default());
    // A long name must not displace the list of fields.
    let advice = match advice.rsplit_once("`, expected one of ") {
        Some((start, list)) => match similar(start.rsplit('`').next().unwrap_or(start), list) {
            // A short list says more than a guess.
            Some(meant) if list.len() > QUOTED => format!("{start}`: did you mean `{meant}`?"),
            _ => format!("{}`, expected one of {list}", shortened(start, QUOTED)),
        },
        None => advice,
    };
    let advice = shortened(&advice, PROBLEM_BYTES);
    let message = match written.filter(|_| !problem.starts_with("missing")) {
        Some(written) if advice.ends_with('?') => format!("{advice} It reads `{written}`"),
        Some(written) => format!("{advice}; it reads `{written}`"),
        None => advice.into_owned(),
    };
    let path = location.and_then(|location| field(text, location, problem));
    let line = location.map_or(0, |location| location.line());
    GoalError::new(&path.unwrap_or_default(), line, &message)
}

/// The parser's message without the location, which has its own field, and without advice about parser options.
fn problem(message: &str) -> &str {
    let line = message.lines().next().unwrap_or_default();
    let line = line.strip_prefix("error: ").unwrap_or(line);
    let tails = [" at line ", ", set DuplicateKeyPolicy"];
    let end = tails.iter().filter_map(|tail| line.rfind(tail)).min();
    &line[..end.unwrap_or(line.len())]
}

fn advice(problem: &str, written: &str) -> String {
    let advice = match problem {
        _ if written.contains(":\u{a0}") => {
            "there is a no-break space in this line, as web pages and word processors write them: type a plain one"
        }
        _ if written.starts_with("```") => {
            "this line is a Markdown code fence, not YAML: remove it"
        }
        _ if problem.starts_with("budget breached") || problem.contains("alias replay limit") => {
            "the file is too large with its YAML anchors expanded: split it into several files"
        }
        _ if problem.starts_with("tabs disallowed") => {
            "YAML does not allow tabs as indentation: use spaces"
        }
        "invalid i64" | "invalid u32" => "a whole number is expected here, such as 2",
        "invalid boolean" => "this is neither true nor false: write one of them",
        _ if problem.starts_with("cannot deserialize null into string") => {
            "a string is expected here: write one, or \"\" for an empty one"
        }
        "expected string scalar" => {
            "a string is expected here: put it in quotes if it has brackets, braces or a colon"
        }
        _ if problem.starts_with("recursion limit") => {
            "lists and mappings nest too deep: close the brackets, or quote what is meant as text"
        }
        "expected mapping start" => "fields are expected here: write them as key: value",
        "expected sequence start" => {
            "a list is expected here: write it as [a, b], or each item after a dash"
        }
        _ if problem.starts_with("missing field") => return format!("{problem}: add it"),
        _ if problem.starts_with("duplicate") => return format!("{problem}: keep one of them"),
        _ => problem,
    };
    advice.to_owned()
}

/// The name in a list that is at most two edits from `typed`, or one if that is short.
fn similar<'a>(typed: &str, list: &'a str) -> Option<&'a str> {
    let most = if typed.len() > 5 { 2 } else { 1 };
    let names = list.split(", ");
    let names = names.filter(|it| it.len().abs_diff(typed.len()) <= most);
    let (distance, name) = names.map(|it| (edit_distance(typed, it), it)).min()?;
    (distance <= most && typed.len() > 2).then_some(name)
}

/// Counts inserted, removed, replaced and swapped bytes, and ignores case (optimal string alignment).
fn edit_distance(a: &str, b: &str) -> usize {
    let [a, b] = [a, b].map(|it| it.to_ascii_lowercase().into_bytes());
    let mut rows = vec![Vec::from_iter(0..=b.len())];
    for i in 0..a.len() {
        let mut row = vec![i + 1];
        for j in 0..b.len() {
            let replaced = rows[i][j] + usize::from(a[i] != b[j]);
            let mut least = replaced.min(rows[i][j + 1] + 1).min(row[j] + 1);
            if i > 0 && j > 0 && (a[i], a[i - 1]) == (b[j - 1], b[j]) {
                least = least.min(rows[i - 1][j - 1] + 1);
            }
            row.push(least);
        }
        rows.push(row);
    }
    rows[a.len()][b.len()]
}

/// The line at a location, or the part of a long line around it; `None` where it is empty.
fn written(text: &str, location: Location) -> Option<String> {
    let index = usize::try_from(location.line()).ok()?.checked_sub(1)?;
    let line = text.lines().nth(index)?;
    if line.trim().chars().count() <= QUOTED {
        return Some(line.trim().to_owned()).filter(|it| !it.is_empty());
    }
    let skipped = usize::try_from(location.column()).ok()?;
    let skipped = skipped.saturating_sub(QUOTED / 3);
    let mut rest = line.chars().skip(skipped);
    let part: String = rest.by_ref().take(QUOTED).collect();
    let dots = |is_cut| if is_cut { "..." } else { "" };
    let (before, after) = (dots(skipped > 0), dots(rest.next().is_some()));
    Some(format!("{before}{}{after}", part.trim()))
}

/// The field that begins at a location. A mapping without braces begins where its first key does.
fn field(text: &str, location: Location, problem: &str) -> Option<String> {
    let is_about_key = problem.starts_with("unknown field") || problem.starts_with("duplicate");
    let wanted = (location.line(), location.column());
    walk(text, |step| {
        let here = (step.line(), step.span.start.col() as u64 + 1);
        if here != wanted || !step.event.is_node() || is_about_key && !step.is_key() {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(match problem.starts_with("missing") && step.is_key() {
            true => step.parent_path(),
            false => step.path(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_near_name_is_suggested() {
        for (typed, meant) in [
            ("comand", Some("command")),
            ("iamge", Some("image")),
            ("working_dir", Some("workingDir")),
            ("ENV", Some("env")),
            ("labels", None),
            ("en", None),
            ("", None),
        ] {
            let found = similar(typed, "image, command, env, workingDir");
            assert_eq!(found, meant, "{typed}");
        }
    }
}
