//! Files that one mount replaces (`rename(2)` over them) while the other has their names cached. An open after the
//! rename must get the new file, and no open may fail, however fast the replacements.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};

use super::concurrent::joined;
use crate::wait;

/// Replacements in one round, of a file that the other mount has read, and of one that it has only looked at.
const REPLACED: u32 = 200;
/// Replacements of a file that the other mount opens all the time.
const CONTESTED: u32 = 1000;

pub(super) fn replaced([writes, reads]: [&Path; 2], rounds: u32) -> Result<()> {
    let replacements = REPLACED.saturating_mul(rounds.min(4));
    replace(writes, "read", 0)?;
    for number in 1..=replacements {
        wait::check_interrupt()?;
        let statted = format!("looked-at-{number}");
        replace(writes, &statted, 0)?;
        fs::metadata(reads.join(&statted))?;
        // A deleted file must leave nothing cached for the next open.
        let gone = format!("gone-{number}");
        replace(writes, &gone, 0)?;
        fs::metadata(reads.join(&gone))?;
        fs::remove_file(writes.join(&gone))?;
        for name in ["read", &statted] {
            replace(writes, name, number)?;
            let found = File::open(reads.join(&gone)).map_err(|error| error.kind());
            ensure!(
                found.is_err_and(|kind| kind == ErrorKind::NotFound),
                "{gone} is opened, or there is another error"
            );
            let found = open(reads, name)?;
            ensure!(found == number, "{name}: {found} after it was replaced by {number}");
        }
    }
    println!("two_mounts: replaced: {} files, each new one found by the next open", 2 * replacements);
    Ok(())
}

pub(super) fn replace(directory: &Path, name: &str, content: u32) -> Result<()> {
    let next = directory.join(format!("next-{name}"));
    fs::write(&next, content.to_string())?;
    Ok(fs::rename(&next, directory.join(name))?)
}

fn open(directory: &Path, name: &str) -> Result<u32> {
    let content = fs::read_to_string(directory.join(name)).with_context(|| format!("open {name}"))?;
    content.parse().with_context(|| format!("{name} holds {content:?}"))
}

/// One thread replaces the file while others stat and open it.
pub(super) fn contested([writes, reads]: [&Path; 2]) -> Result<()> {
    let name = "contested";
    replace(writes, name, 0)?;
    let last = AtomicU32::new(0);
    std::thread::scope(|scope| {
        let readers = (0..2).map(|_| {
            scope.spawn(|| -> Result<()> {
                while last.load(Ordering::SeqCst) < CONTESTED {
                    wait::check_interrupt()?;
                    let before = last.load(Ordering::SeqCst);
                    fs::metadata(reads.join(name)).context("stat a file that is being replaced")?;
                    let found = open(reads, name)?;
                    ensure!(found >= before, "{name}: {found} after it was replaced by {before}");
                }
                Ok(())
            })
        });
        let readers = readers.collect();
        let replaced = (1..=CONTESTED).try_for_each(|number| {
            replace(writes, name, number)?;
            last.store(number, Ordering::SeqCst);
            wait::check_interrupt()
        });
        last.store(CONTESTED, Ordering::SeqCst);
        let read = joined(readers);
        replaced?;
        read.map(drop)
    })?;
    println!(
        "two_mounts: contested: {CONTESTED} replacements; every stat succeeded and every open was current"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_file_system_passes() {
        let scratch = tempfile::tempdir().unwrap();
        replaced([scratch.path(); 2], 1).unwrap();
        contested([scratch.path(); 2]).unwrap();
    }
}
