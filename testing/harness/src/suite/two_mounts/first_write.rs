//! Several writers write a new file simultaneously through both mounts. None may fail, and one writer's content must
//! remain.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Barrier;

use anyhow::{Context as _, Result, ensure};

use super::super::syscall;
use super::concurrent::joined;
use crate::wait;

/// Files in one round.
const FILES: u32 = 300;
/// Writers through each mount.
const WRITERS: usize = 2;

pub(super) fn first_write(points: [&Path; 2], rounds: u32) -> Result<()> {
    let files = crate::emulation::repetitions(FILES).saturating_mul(rounds.min(4));
    let start = Barrier::new(2 * WRITERS);
    let failed = std::thread::scope(|scope| {
        let writers = (0..2 * WRITERS).map(|writer| {
            let (point, start) = (points.into_iter().cycle().nth(writer), &start);
            scope.spawn(move || -> Result<Vec<String>> {
                let point = point.context("no mount")?;
                let mut failed = Vec::new();
                for number in 0..files {
                    start.wait();
                    // A writer that stopped at an error would block the others.
                    if let Err(error) = write(&point.join(format!("first-{number}")), writer) {
                        failed.push(format!("writer {writer}, file {number}: {error}"));
                    }
                }
                Ok(failed)
            })
        });
        joined(writers.collect())
    })?;
    let failed = failed.concat();
    ensure!(
        failed.is_empty(),
        "{} writes failed, first {}",
        failed.len(),
        failed.join("\n").lines().next().unwrap_or_default()
    );
    for number in 0..files {
        wait::check_interrupt()?;
        let seen = points.map(|point| fs::read_to_string(point.join(format!("first-{number}"))));
        let [one, other] = seen;
        let (one, other) = (one?, other?);
        let is_complete = (0..2 * WRITERS).any(|writer| one == content(writer));
        ensure!(
            is_complete && one == other,
            "file {number} holds {one:?} for one mount and {other:?} for the other"
        );
    }
    println!(
        "two_mounts: first write: {files} new files written by {} programs at once, none refused",
        2 * WRITERS
    );
    Ok(())
}

fn content(writer: usize) -> String {
    format!("written by {writer}")
}

fn write(path: &Path, writer: usize) -> std::io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(content(writer).as_bytes(), 0)?;
    syscall::close(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_file_system_passes() {
        let scratch = tempfile::tempdir().unwrap();
        first_write([scratch.path(); 2], 1).unwrap();
    }
}
