//! Frees disk space in the target directory, where cargo never removes stale artifacts.

use std::{fs, io, path::Path};

use anyhow::{Context, Result, ensure};
use nix::sys::statvfs::statvfs;

use crate::build;

/// Bytes that must be free before the tests are built: less than half of what they take when nothing is built yet.
const LEAST: u64 = 5 << 30;

/// Makes room for the tests' builds where there is too little: removes first what only makes the next build faster, then
/// all that was built for tests.
///
/// # Errors
/// When there is still too little room.
pub(crate) fn make() -> Result<()> {
    let target = build::target();
    fs::create_dir_all(&target).with_context(|| format!("failed to make {}", target.display()))?;
    let left = make_with(|| free(&target), &[&drop_incremental, &drop_tests])?;
    ensure!(
        left >= LEAST,
        "{} MiB are free where cargo builds ({}), {} are needed: free some, or set CARGO_TARGET_DIR to a larger disk",
        left >> 20,
        target.display(),
        LEAST >> 20
    );
    Ok(())
}

/// Runs `steps` in order until enough is free; returns the free bytes.
fn make_with(free: impl Fn() -> Result<u64>, steps: &[&dyn Fn() -> Result<()>]) -> Result<u64> {
    let mut left = free()?;
    for step in steps {
        if left >= LEAST {
            break;
        }
        step()?;
        left = free()?;
    }
    Ok(left)
}

/// Bytes that are free for anyone on the disk of `path`.
fn free(path: &Path) -> Result<u64> {
    let disk = statvfs(path).with_context(|| format!("failed to ask for {}", path.display()))?;
    Ok(disk.blocks_available() * disk.fragment_size())
}

fn drop_incremental() -> Result<()> {
    for profile in ["debug", "release", "sim"] {
        let folder = build::target().join(profile).join("incremental");
        eprintln!("little room on the disk: removing {}", folder.display());
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error)
                    .with_context(|| format!("failed to remove {}", folder.display()));
            }
            _ => {}
        }
    }
    Ok(())
}

fn drop_tests() -> Result<()> {
    build::run(&["clean", "--profile", "dev"])
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Counts the steps taken when `before` is free and each step frees `gain`.
    fn steps(before: u64, gain: u64) -> u32 {
        let (left, taken) = (Cell::new(before), Cell::new(0));
        let step = || {
            left.set(left.get() + gain);
            taken.set(taken.get() + 1);
            Ok(())
        };
        make_with(|| Ok(left.get()), &[&step, &step]).unwrap();
        taken.get()
    }

    #[test]
    fn no_more_is_removed_than_the_room_asks_for() {
        assert_eq!(steps(LEAST, LEAST), 0);
        assert_eq!(steps(LEAST - 1, LEAST), 1);
        assert_eq!(steps(0, LEAST / 2), 2);
        assert_eq!(steps(0, 0), 2);
    }
}
