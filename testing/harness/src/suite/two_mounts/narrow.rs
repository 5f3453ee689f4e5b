//! What a 32-bit program without large-file support needs of `readdir` and `statvfs`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::path::Path;

use anyhow::{Result, ensure};
use rustix::fs::{RawDir, SeekFrom};

/// Several pages of a listing.
const FILES: usize = 700;

pub(super) fn fits_32_bits(points: [&Path; 2]) -> Result<()> {
    let [ours, theirs] = points.map(|point| point.join("narrow"));
    fs::create_dir(&ours)?;
    for number in 0..FILES {
        File::create(ours.join(number.to_string()))?;
    }
    let entries = list(&theirs, 0)?;
    let names: BTreeSet<_> = entries.iter().map(|(name, _)| name).collect();
    ensure!(names.len() == FILES + 2 && entries.len() == FILES + 2, "{} entries", entries.len());
    for (index, (name, offset)) in entries.iter().enumerate() {
        ensure!(i32::try_from(*offset).is_ok(), "{name} has the offset {offset}");
        // The other mount has never issued the offset, as after the failover of an NFS server.
        if index % 65 == 0 {
            ensure!(list(&ours, *offset)? == entries[index + 1..], "the listing after {name} differs");
        }
    }
    let space = rustix::fs::statvfs(&theirs)?;
    let counts = [space.f_blocks, space.f_bfree, space.f_files, space.f_ffree];
    ensure!(counts.into_iter().all(|count| u32::try_from(count).is_ok()), "statvfs gives {counts:?}");
    Ok(())
}

/// Returns each name from an offset on, with the offset that follows it.
fn list(path: &Path, from: u64) -> Result<Vec<(String, u64)>> {
    let directory = File::open(path)?;
    rustix::fs::seek(&directory, SeekFrom::Start(from))?;
    let mut buffer = [MaybeUninit::uninit(); 1000];
    let mut listing = RawDir::new(&directory, &mut buffer);
    let mut entries = Vec::new();
    while let Some(entry) = listing.next() {
        let entry = entry?;
        entries.push((entry.file_name().to_string_lossy().into_owned(), entry.next_entry_cookie()));
    }
    Ok(entries)
}
