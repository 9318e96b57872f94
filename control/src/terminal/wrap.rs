//! Breaks long lines between words: prose, and the last column of a table.

/// A narrower column is harder to read than a line that the terminal breaks.
const MIN_COLUMN_WIDTH: usize = 24;
/// The beginnings of commands and YAML, which users copy.
const VERBATIM: [&str; 4] = ["weft ", "sudo ", "#", "- {"];

pub(super) fn wrapped(text: &str, width: usize) -> String {
    let lines = text.split('\n').map(|line| wrapped_line(line, width));
    lines.collect::<Vec<_>>().join("\n")
}

fn wrapped_line(line: &str, width: usize) -> String {
    // Two spaces end an indentation or a column.
    let (head, rest) = line.split_at(line.rfind("  ").map_or(0, |at| at + 2));
    let mut column = head.chars().count();
    let indent = column + 2;
    let is_verbatim = VERBATIM.iter().any(|it| line.trim_start().starts_with(*it));
    if is_verbatim || indent + MIN_COLUMN_WIDTH > width {
        return line.to_owned();
    }
    let mut text = head.to_owned();
    for word in rest.split_inclusive(' ') {
        if column > indent && column + word.trim_end().chars().count() > width {
            text = format!("{}\n{}", text.trim_end(), " ".repeat(indent));
            column = indent;
        }
        text.push_str(word);
        column += word.chars().count();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_continues_below_its_last_column() {
        assert_eq!(
            wrapped("It is in its best cluster, and fog comes next.\n", 40),
            "It is in its best cluster, and fog comes\n  next.\n"
        );
        assert_eq!(
            wrapped("  FAULT  the clock of lead a is ahead by 5 s", 40),
            "  FAULT  the clock of lead a is ahead by\n           5 s"
        );
    }

    #[test]
    fn commands_long_words_and_wide_tables_stay_whole() {
        for line in [
            "  weft lead --name a --data DIR --credentials DIR",
            "https://example.org/a/path/that/is/longer/than/the/line",
            " default/shop/front#0  cloud  ready  it has a long reason",
        ] {
            assert_eq!(wrapped(line, 40), line);
        }
    }
}
