//! Files of other systems, and the writer of goal files.

use std::{io, path::Path};

use control_model::goal;
use weft_import::{Entry, Format, Host, Input, Options, convert, summary, write};

/// Every path with a dot is the same file, and every other one a folder with it.
struct FakeHost<'a>(&'a str);

impl Host for FakeHost<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        (name == "HOME").then(|| "/home".to_owned())
    }

    fn read(&self, path: &Path, _: usize) -> io::Result<Entry> {
        Ok(match path.to_string_lossy().contains('.') {
            true => Entry::File {
                bytes: self.0.into(),
                is_executable: false,
                is_private: false,
            },
            false => Entry::Folder(vec!["a.conf".to_owned()]),
        })
    }
}

/// A file, then after a line `===` the content of all files that it names.
pub(crate) fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (text, named) = text.split_once("\n===\n").unwrap_or((&text, ""));
    let goals = match Format::of(text) {
        None => goal::parse(text).unwrap_or_default(),
        Some(format) => {
            let inputs = [Input {
                name: "file".to_owned(),
                folder: "/shop".into(),
                text: text.to_owned(),
                tier: None,
            }];
            let options = Options {
                path: Some("/shop".into()),
                total_watts: Some(100),
                ..Options::default()
            };
            let [result, again] =
                [(); 2].map(|()| convert(format, &inputs, &options, &FakeHost(named)));
            assert_eq!(result, again);
            let notes = result.as_ref().map_or_else(|it| &it.0, |it| &it.notes);
            assert!(
                summary(notes)
                    .iter()
                    .all(|it| !it.contains(char::is_control))
            );
            let Ok(conversion) = result else { return };
            goal::parse(&conversion.goal).expect("a conversion is a valid goal file")
        }
    };
    for goal in goals {
        assert_eq!(goal::parse(&write(&goal)), Ok(vec![goal]));
    }
}
