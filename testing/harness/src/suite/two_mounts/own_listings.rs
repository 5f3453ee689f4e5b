//! A mount's listings show its own changes while those are still queued, although a listing may overtake the queue.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::{emulation, wait};

const STEPS: u32 = 1500;
const DIRECTORIES: [&str; 6] = ["a", "a/a", "a/b", "a/b/c", "b", "b/a"];
const FILES: [&str; 3] = ["x", "y", "z"];
const MODES: [u32; 3] = [0o755, 0o775, 0o777];

/// Makes the same changes on a mount and on the local file system, and compares a random directory after each.
pub(super) fn run(cluster: &Cluster, seed: u64) -> Result<()> {
    let (mount, local) =
        (ExtraMount::start(cluster, "mount-own", "name_delay_ms = 500")?, tempfile::tempdir()?);
    let tops = [mount.point().join("own"), local.path().join("own")];
    for top in &tops {
        DIRECTORIES.iter().try_for_each(|directory| fs::create_dir_all(top.join(directory)))?;
    }
    let mut random = Random::seeded(seed);
    for step in 0..emulation::repetitions(STEPS) {
        wait::check_interrupt()?;
        let (choice, listed) = (random.below(u64::MAX), DIRECTORIES[random.index(DIRECTORIES.len())]);
        let [found, expected] = tops.each_ref().map(|top| change(top, choice).map_err(|error| error.kind()));
        ensure!(found == expected, "step {step} gives {found:?} instead of {expected:?}");
        let (found, expected) = (list(&tops[0].join(listed))?, list(&tops[1].join(listed))?);
        ensure!(found == expected, "after step {step}, {listed} has\n{found:?} instead of\n{expected:?}");
    }
    mount.stop()
}

fn change(top: &Path, choice: u64) -> io::Result<()> {
    let mut random = Random::seeded(choice);
    let [here, there] = [(); 2].map(|()| top.join(DIRECTORIES[random.index(DIRECTORIES.len())]));
    let [file, other] = [&here, &there].map(|directory| directory.join(FILES[random.index(FILES.len())]));
    let mode = Permissions::from_mode(MODES[random.index(MODES.len())]);
    match random.index(8) {
        0 | 1 => File::create_new(file).map(drop),
        2 => fs::remove_file(file),
        3 => fs::rename(file, other),
        4 => fs::set_permissions(file, mode),
        5 => fs::set_permissions(here, mode),
        6 => fs::create_dir(here.join("empty")).or_else(|_| fs::remove_dir(here.join("empty"))),
        _ => File::open(here)?.sync_all(),
    }
}

/// Returns the mode and the link count of each entry.
fn list(directory: &Path) -> io::Result<BTreeMap<OsString, (u32, u64)>> {
    let describe = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        entry.metadata().map(|it| (entry.file_name(), (it.mode(), it.nlink())))
    };
    fs::read_dir(directory)?.map(describe).collect()
}
