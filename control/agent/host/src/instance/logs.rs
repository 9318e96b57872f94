//! Reads and follows an instance's log, starting with the rotated file.
//!
//! The reader holds the files open, so it misses nothing when the log rotates or the instance's folder is removed.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

/// Bytes that are read at once.
const CHUNK: usize = 32 << 10;

/// A reader of an instance's output.
#[derive(Debug)]
pub(crate) struct LogReader {
    /// The current log file.
    path: PathBuf,
    /// Files still to read, oldest first.
    files: VecDeque<File>,
    /// The read offset in the first file.
    at: u64,
}

impl LogReader {
    /// Opens a log and its rotated file, at the start or at the last `tail` lines.
    pub(crate) fn open([path, older]: [PathBuf; 2], tail: Option<u64>) -> io::Result<Self> {
        // Open the newer file first: a concurrent rotation then yields it twice instead of skipping a file.
        let newer = open(&path)?;
        let older = open(&older)?;
        let mut files: VecDeque<_> = older.into_iter().chain(newer).collect();
        if let [first, second] = files.make_contiguous()
            && first.metadata()?.ino() == second.metadata()?.ino()
        {
            files.pop_back();
        }
        let mut output = Self { path, files, at: 0 };
        if let Some(tail) = tail {
            output.skip_to(usize::try_from(tail).unwrap_or(usize::MAX))?;
        }
        Ok(output)
    }

    /// Goes to where the last `tail` lines begin.
    fn skip_to(&mut self, tail: usize) -> io::Result<()> {
        // Both files together are a few MiB.
        let mut text = Vec::new();
        let mut ends = Vec::new();
        for file in &mut self.files {
            file.read_to_end(&mut text)?;
            ends.push(text.len());
        }
        // An unterminated last line counts.
        let last = text.len().saturating_sub(1);
        let ends_before = (0..last).rev().filter(|at| text[*at] == b'\n');
        let begins = ends_before.map(|at| at + 1).chain([0]);
        let begin = match tail {
            0 => text.len(),
            _ => begins.take(tail).last().unwrap_or(0),
        };
        let is_before = ends.iter().filter(|end| **end <= begin).count();
        let skipped = is_before.min(self.files.len().saturating_sub(1));
        self.files.drain(..skipped);
        let before = skipped.checked_sub(1).map_or(0, |file| ends[file]);
        self.at = (begin - before) as u64;
        Ok(())
    }

    /// Reads the next chunk; `None` if there is no new output.
    pub(crate) fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut text = vec![0; CHUNK];
        loop {
            let is_last = self.files.len() < 2;
            // Check before reading: later output is read with the next file.
            let is_rotated = is_last && self.is_rotated()?;
            if let Some(file) = self.files.front() {
                let read = file.read_at(&mut text, self.at)?;
                if read > 0 {
                    self.at += read as u64;
                    text.truncate(read);
                    return Ok(Some(text));
                }
            }
            if is_last && !is_rotated {
                return Ok(None);
            }
            self.files.pop_front();
            self.at = 0;
            if self.files.is_empty() {
                self.files.extend(open(&self.path)?);
            }
        }
    }

    /// True if the log was rotated or truncated.
    fn is_rotated(&self) -> io::Result<bool> {
        let written = match fs::metadata(&self.path) {
            Ok(written) => written,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        };
        let Some(file) = self.files.front() else {
            return Ok(true);
        };
        Ok(file.metadata()?.ino() != written.ino() || written.len() < self.at)
    }
}

fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(output: &mut LogReader) -> String {
        let mut text = Vec::new();
        while let Some(more) = output.read().unwrap() {
            text.extend(more);
        }
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn the_last_lines_are_found_across_both_files() {
        let dir = tempfile::tempdir().unwrap();
        let logs = ["log", "log.1"].map(|name| dir.path().join(name));
        fs::write(&logs[0], "c\nd\n").unwrap();
        fs::write(&logs[1], "a\nb\n").unwrap();
        for (tail, want) in [
            (None, "a\nb\nc\nd\n"),
            (Some(0), ""),
            (Some(1), "d\n"),
            (Some(2), "c\nd\n"),
            (Some(3), "b\nc\nd\n"),
            (Some(4), "a\nb\nc\nd\n"),
            (Some(9), "a\nb\nc\nd\n"),
        ] {
            let mut output = LogReader::open(logs.clone(), tail).unwrap();
            assert_eq!(all(&mut output), want, "{tail:?}");
        }
        fs::write(&logs[0], "c\nd").unwrap();
        let mut output = LogReader::open(logs, Some(1)).unwrap();
        assert_eq!(all(&mut output), "d", "a line that is not ended counts");
    }

    #[test]
    fn a_follower_misses_nothing_when_the_log_is_rotated_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let logs = ["log", "log.1"].map(|name| dir.path().join(name));
        let [log, older] = &logs;
        let mut output = LogReader::open(logs.clone(), Some(0)).unwrap();
        assert_eq!(all(&mut output), "", "nothing is written yet");
        fs::write(log, "one\n").unwrap();
        assert_eq!(all(&mut output), "one\n");
        fs::write(log, "one\ntwo\n").unwrap();
        fs::rename(log, older).unwrap();
        fs::write(log, "three\n").unwrap();
        assert_eq!(all(&mut output), "two\nthree\n");
        fs::write(log, "three\nfour\n").unwrap();
        fs::remove_file(log).unwrap();
        assert_eq!(all(&mut output), "four\n");
    }
}
