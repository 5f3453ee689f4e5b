//! All disks are full, and the only space is in the trash, behind many tiny files. No write may fail.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mooseng_types::INLINE_MAX;

use super::burst::{CHANGES, WRITES};
use super::run::{Run, Weather};
use super::stage::{Stage, set_weather};
use super::swarm::Element;
use crate::suite::applications::Site;
use crate::suite::loop_disk::LoopDisk;
use crate::suite::testbed::write_synced;
use crate::wait;

/// The first purge ends the shortage for all writers, so each round fills the disks again for another one.
const ROUNDS: usize = 3;
const STEPS_PER_ROUND: usize = 6;
/// The directories, which are also classes, with goal and retention. The tiny files expire first.
const TINY: (&str, &str, &str) = ("tiny", "2", "2h");
const BULK: (&str, &str, &str) = ("bulk", "4", "3h");
/// The tiny files are clones of one directory, 18,000 in all. A few of them have a chunk.
const TINY_DIRECTORIES: usize = 30;
const TINY_FILES: usize = 600;
const PACKED_STRIDE: usize = 30;
/// A round's trash frees 96 MiB on each server: a whole chunk, which a merge needs, and what the steps write.
const BULK_FILES: usize = 12;
const BULK_FILE_BYTES: usize = 8 << 20;
/// The time for a server to measure its disks, and to report them or to empty its quarantine.
const MEASURING_TIME: Duration = Duration::from_secs(2);
/// The steps that need space on the chunkservers, or may.
const WRITING_STEPS: [Element; 10] = [
    Element::Inline,
    Element::Packed,
    Element::Large,
    Element::Overwrite,
    Element::Append,
    Element::Follow,
    Element::Holes,
    Element::Mapping,
    Element::Cp,
    Element::S3,
];

/// The first writer that meets the full disks.
#[derive(Clone, Debug)]
enum Opening {
    Step(Element),
    Burst,
    /// A write to this file, whose stack of patches is full.
    Merge(String),
}

impl Run<'_> {
    fn choose_opening(&mut self) -> Result<Opening> {
        if self.has(Element::Snapshots) && self.chance(25) {
            return self.fill_stacks().map(Opening::Merge);
        }
        self.stored_file()?;
        if self.chance(25) {
            return Ok(Opening::Burst);
        }
        let mut steps = WRITING_STEPS.to_vec();
        steps.retain(|step| self.has(*step));
        Ok(Opening::Step(self.pick(&steps)))
    }

    fn write_to_full_disks(&mut self, opening: Opening) -> Result<()> {
        match opening {
            // Some turns of a step only read, or write inline.
            Opening::Step(element) => (0..3).try_for_each(|_| self.perform(element))?,
            Opening::Burst => self.burst(&CHANGES)?,
            Opening::Merge(path) => {
                let id = self.tree.names[&path];
                let kind = self.pick(&WRITES);
                let via = self.via();
                let call = self.plan(kind, via, (path, id));
                self.make_calls(&[call])?;
            }
        }
        (0..STEPS_PER_ROUND).try_for_each(|_| self.step())?;
        // The changes that were only closed must also be stored while the disks are full.
        self.sync_mounts()
    }
}

impl Stage<'_> {
    pub(super) fn fill_disks_with_trash(&mut self) -> Result<()> {
        set_weather(&mut self.driver, Weather::Full)?;
        self.driver.record.note_step("put many tiny files into the trash");
        for directory in [TINY, BULK] {
            create_directory(self.site, directory)?;
        }
        trash_tiny_files(self.site)?;
        for _ in 0..ROUNDS {
            let opening = self.driver.ask(|run| run.choose_opening())?;
            self.driver.record.note_step("write the files for the trash");
            fill_with_trash(self.site, &self.random.bytes(BULK_FILE_BYTES))?;
            self.driver.record.note_step(&format!("fault: the disks are full of trash, for {opening:?}"));
            self.driver.perform(|run| run.write_to_full_disks(opening)).context("full trash")?;
            self.site.server_disks().try_for_each(LoopDisk::free)?;
        }
        self.driver.record.exercised.insert(Element::FullTrash);
        self.driver.record.note_step("the fault has ended; purge the trash");
        for (name, ..) in [TINY, BULK] {
            self.site.cluster.admin(&["trash", "purge", &format!("/{name}")])?;
        }
        // A later fault may leave too few servers for this class, and `health` would report that.
        self.site.cluster.admin(&["class", "change", BULK.0, "--keep", "2"])?;
        self.driver.perform(|run| run.audit().map(drop))?;
        self.recover()?;
        // The leader may have purged the model's own files too.
        self.driver.perform(|run| {
            run.trash.clear();
            Ok(())
        })
    }
}

fn create_directory(site: &Site, (name, goal, retention): (&str, &str, &str)) -> Result<()> {
    let path = site.cluster.mount_point().join(name);
    fs::create_dir(&path)?;
    site.cluster.admin(&["class", "create", name, "--keep", goal, "--trash-retention", retention])?;
    site.cluster.admin(&["file", "class", "--set", name, &path.to_string_lossy()]).map(drop)
}

fn trash_tiny_files(site: &Site) -> Result<()> {
    let top = site.cluster.mount_point().join(TINY.0).join("tree");
    let first = top.join("0");
    fs::create_dir_all(&first)?;
    for number in 0..TINY_FILES {
        let length = if number % PACKED_STRIDE == 0 { INLINE_MAX as usize + 1 } else { 1 };
        fs::write(first.join(number.to_string()), vec![1; length])?;
    }
    sync(site, &first)?;
    for number in 1..TINY_DIRECTORIES {
        let clone = top.join(number.to_string());
        site.cluster.admin(&["clone", &first.to_string_lossy(), &clone.to_string_lossy()])?;
    }
    site.cluster.admin(&["remove", &top.to_string_lossy(), "--yes"]).map(drop)
}

/// Writes large files, lets another program take all other space, and then deletes the files.
fn fill_with_trash(site: &Site, content: &[u8]) -> Result<()> {
    let directory = site.cluster.mount_point().join(BULK.0);
    let paths: Vec<_> = (0..BULK_FILES).map(|number| directory.join(number.to_string())).collect();
    paths.iter().try_for_each(|path| write_synced(path, content))?;
    // The second pass takes the space of the quarantines. The files are still live, so that it takes none of theirs.
    site.server_disks().try_for_each(LoopDisk::fill_to_reserve)?;
    wait::sleep(MEASURING_TIME)?;
    site.server_disks().try_for_each(LoopDisk::fill_to_reserve)?;
    paths.iter().try_for_each(fs::remove_file)?;
    sync(site, &directory)
}

fn sync(site: &Site, path: &Path) -> Result<()> {
    site.cluster.admin(&["sync", &path.to_string_lossy()]).map(drop)
}
