//! Readers that use the page cache follow a writer that bypasses it, on one mount.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;

use anyhow::{Result, anyhow, ensure};

const RECORDS: u32 = 1500;
const RECORD: [u8; 301] = [7; 301];

/// No reader may see zeros behind an earlier end of the file.
pub(super) fn followed(point: &Path, rounds: u32) -> Result<()> {
    let path = point.join("followed");
    let mut log = File::create(&path)?;
    let writer = thread::spawn(move || (0..RECORDS * rounds).try_for_each(|_| log.write_all(&RECORD)));
    let follow = || {
        let (file, mut buffer, mut at) = (File::open(&path)?, [0; 8192], 0);
        while !writer.is_finished() {
            let length = file.read_at(&mut buffer, at)?;
            ensure!(!buffer[..length].contains(&0), "a read at {at} shows zeros");
            at += length as u64;
        }
        Ok(())
    };
    let read = thread::scope(|scope| {
        let readers = [(); 3].map(|()| scope.spawn(follow));
        readers.into_iter().try_for_each(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?)
    });
    writer.join().map_err(|_| anyhow!("the writer panicked"))??;
    read.and_then(|()| Ok(std::fs::remove_file(&path)?))
}
