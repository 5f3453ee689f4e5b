//! A small file system of its own for each chunkserver, whose power can be cut.
//!
//! Each is an image in a host file. A power cut shuts it down (`FS_IOC_SHUTDOWN`) and remounts it: synced data and
//! names survive, and the rest is lost unless it happened to be written back. The suite thus need not track what a
//! server has synced, and loses exactly what a real power cut could.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::num::NonZeroU64;
use std::path::Path;

use anyhow::{Result, ensure};
use rustix::fs::Advice;

use crate::cluster::Options;
use crate::random::Random;
use crate::suite::loop_disk::{FileSystem, JournalFlush, LoopDisk};

pub(super) struct Disks(Vec<LoopDisk>);

impl Disks {
    /// Makes and mounts a disk for each chunkserver of a cluster that is about to be made.
    pub(super) fn make(options: &Options, file_system: FileSystem) -> Result<Disks> {
        let disk =
            |number| LoopDisk::create_with(file_system, &options.data, &format!("chunkserver-{number}/disk"));
        (1..=options.chunkservers).map(disk).collect::<Result<_>>().map(Disks)
    }

    fn disk(&self, number: u32) -> &LoopDisk {
        &self.0[number as usize - 1]
    }

    /// Cuts power to a dead server's disk and remounts it. Returns a description of the cut.
    pub(super) fn cut(&self, number: u32, random: &mut Random) -> Result<&'static str> {
        let (how, flush) = match random.below(3) {
            0 => ("some written back", JournalFlush::None),
            1 => ("log written", JournalFlush::Log),
            _ => ("all lost", JournalFlush::None),
        };
        if how == "some written back" {
            write_back_some(&self.disk(number).point, random)?;
        }
        self.lose(number, flush)?;
        Ok(how)
    }

    fn lose(&self, number: u32, flush: JournalFlush) -> Result<()> {
        self.disk(number).cut_power(flush)
    }

    /// Cuts power to an unused disk and checks that it loses exactly the unsynced data; a simulation that loses nothing
    /// would prove nothing.
    pub(super) fn prove(&self, number: u32) -> Result<()> {
        let names = ["synced", "not-synced"].map(|name| self.disk(number).point.join(name));
        let content = vec![7; 300_000];
        for name in &names {
            fs::write(name, &content)?;
        }
        let [synced, not_synced] = names;
        File::options().write(true).open(&synced)?.sync_all()?;
        File::options().append(true).open(&synced)?.write_all(&content)?;
        self.lose(number, JournalFlush::None)?;
        ensure!(fs::read(&synced)? == content, "the power cut lost synced data or kept unsynced data");
        let left = fs::metadata(&not_synced).map_or(0, |metadata| metadata.len());
        ensure!(left == 0, "the power cut kept {left} bytes of a file that was never synced");
        fs::remove_file(&synced)?;
        fs::remove_file(&not_synced).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })?;
        Ok(())
    }
}

/// Makes the kernel write back random ranges of a disk's files, as it may at any time.
fn write_back_some(point: &Path, random: &mut Random) -> Result<()> {
    let directories = fs::read_dir(point)?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    // Reading `lost+found` needs root, which the suite has.
    for path in directories.filter_map(|path| fs::read_dir(path).ok()).flatten().flatten() {
        let path = path.path();
        let range_bytes: u64 = match path.extension().and_then(|end| end.to_str()) {
            Some("data") => 64 << 10,
            // Single pages, so that records are torn.
            Some("pack") => 4 << 10,
            _ => continue,
        };
        let file = File::open(&path)?;
        for range in 0..file.metadata()?.len().div_ceil(range_bytes) {
            if random.below(2) == 0 {
                // Dropping pages makes the kernel start writing the dirty ones.
                rustix::fs::fadvise(
                    &file,
                    range * range_bytes,
                    NonZeroU64::new(range_bytes),
                    Advice::DontNeed,
                )?;
            }
        }
    }
    Ok(())
}
