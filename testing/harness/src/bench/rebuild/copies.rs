//! Finds chunk copies on disk by file name. MooseNG and MooseFS both include the chunk id as 16 hexadecimal digits.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use crate::wait;

const DIGITS: usize = 16;
const CALL_BYTES: usize = 1 << 20;
/// The suffix of MooseNG's sidecar files.
const SIDECAR: &str = ".meta";

/// The length of each copy, by disk and chunk.
type Lengths = BTreeMap<(usize, String), u64>;

/// A snapshot of the copies on some disks.
pub(in crate::bench) struct Copies {
    disks: Vec<PathBuf>,
    before: Lengths,
}

impl Copies {
    pub(in crate::bench) fn of(disks: Vec<PathBuf>) -> Result<Copies> {
        let before = scan(&disks)?;
        Ok(Copies { disks, before })
    }

    pub(in crate::bench) fn total(&self) -> u64 {
        self.before.values().sum()
    }

    /// Whether a disk has gained, or is receiving, a new copy.
    pub(super) fn has_more(&self) -> Result<bool> {
        Ok(scan(&self.disks)?.keys().any(|copy| !self.before.contains_key(copy)))
    }

    /// Returns the total length of the new copies.
    pub(in crate::bench) fn more(&self) -> Result<u64> {
        let now = scan(&self.disks)?;
        Ok(now.iter().filter(|(copy, _)| !self.before.contains_key(*copy)).map(|(_, bytes)| bytes).sum())
    }
}

/// Scans the disks. A file may be renamed or removed during the scan.
fn scan(disks: &[PathBuf]) -> Result<Lengths> {
    let mut lengths = Lengths::new();
    for (disk, root) in disks.iter().enumerate() {
        for path in files(root)? {
            let Some(chunk) = chunk(&path) else { continue };
            match fs::metadata(&path) {
                Ok(file) => {
                    let length = lengths.entry((disk, chunk)).or_default();
                    *length = file.len().max(*length);
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error).with_context(|| path.display().to_string()),
            }
        }
    }
    Ok(lengths)
}

/// All files in the directories of a disk.
fn files(root: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for directory in fs::read_dir(root).with_context(|| root.display().to_string())? {
        let directory = directory?;
        if directory.file_type()?.is_dir() {
            for file in fs::read_dir(directory.path())? {
                files.push(file?.path());
            }
        }
    }
    Ok(files)
}

/// Returns the chunk that a file is a copy of.
fn chunk(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str().filter(|name| !name.ends_with(SIDECAR))?;
    let is_number = |word: &&str| word.len() == DIGITS && word.bytes().all(|digit| digit.is_ascii_hexdigit());
    name.split(['_', '.']).find(is_number).map(str::to_ascii_lowercase)
}

/// Copies `bytes` of a disk's files to a new directory, syncing each, then removes them. Returns the time of the copy.
pub(super) fn copy_plainly(from: &Path, to: &Path, bytes: u64) -> Result<Duration> {
    fs::create_dir(to).with_context(|| to.display().to_string())?;
    let sources: Vec<PathBuf> = files(from)?.into_iter().filter(|path| chunk(path).is_some()).collect();
    let started = Instant::now();
    let (mut left, mut buffer) = (bytes, vec![0; CALL_BYTES]);
    let mut number = 0_u32;
    while left > 0 {
        let before = left;
        for source in &sources {
            wait::check_interrupt()?;
            let (mut source, mut copy) = (File::open(source)?, File::create(to.join(number.to_string()))?);
            number += 1;
            while left > 0 {
                let most = usize::try_from(left.min(CALL_BYTES as u64))?;
                let read = source.read(&mut buffer[..most])?;
                if read == 0 {
                    break;
                }
                copy.write_all(&buffer[..read])?;
                left -= read as u64;
            }
            copy.sync_all()?;
            if left == 0 {
                break;
            }
        }
        if left == before {
            bail!("{} has no copies of chunks", from.display());
        }
    }
    let time = started.elapsed();
    fs::remove_dir_all(to)?;
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_id_is_parsed_from_file_name() {
        let name = |name: &str| chunk(Path::new(name));
        let number = || Some("00000000000000af".to_owned());
        assert_eq!(name("00000000000000af.data"), number());
        assert_eq!(name("00000000000000af.3.data"), number());
        assert_eq!(name("chunk_00000000000000AF_00000001.mfs"), number());
        assert_eq!((name("00000000000000af.meta"), name(".lock"), name("disk.id")), (None, None, None));
    }

    #[test]
    fn new_copies_are_counted_and_copied() {
        let scratch = tempfile::tempdir().unwrap();
        let disk = scratch.path().join("disk");
        fs::create_dir_all(disk.join("01")).unwrap();
        fs::write(disk.join("01/0000000000000001.data"), [1; 100]).unwrap();
        let copies = Copies::of(vec![disk.clone()]).unwrap();
        assert_eq!((copies.total(), copies.has_more().unwrap()), (100, false));
        fs::write(disk.join("01/0000000000000001.data"), [1; 300]).unwrap();
        fs::write(disk.join("01/0000000000000101.data"), [1; 50]).unwrap();
        assert_eq!((copies.has_more().unwrap(), copies.more().unwrap()), (true, 50));
        copy_plainly(&disk, &scratch.path().join("plain"), 1000).unwrap();
        assert!(!scratch.path().join("plain").exists());
        assert!(copy_plainly(scratch.path(), &scratch.path().join("plain"), 1).is_err());
    }
}
