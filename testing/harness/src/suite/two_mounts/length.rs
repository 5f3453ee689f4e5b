//! Calls that use the kernel's length of a file without refreshing it, after another mount has extended the file.

use std::fs::{self, File};
use std::io::{IoSlice, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use rustix::io::{ReadWriteFlags, pwritev2};

use crate::random::Random;
use crate::suite::syscall::Mapping;

const OLD_BYTES: usize = 10_000;
const NEW_BYTES: usize = 30_000;

/// Checks them after a lock, or with `reopens` after an open.
pub(super) fn extended([writes, reads]: [&Path; 2], reopens: bool) -> Result<()> {
    let content = Random::seeded(1).bytes(NEW_BYTES);
    for call in ["copy_file_range", "sendfile", "pwritev2"] {
        let name = format!("extended-{call}-{reopens}");
        let (path, copy) = (reads.join(&name), reads.join(format!("{name}.copy")));
        fs::write(writes.join(&name), &content[..OLD_BYTES])?;
        let open = || File::options().read(true).write(true).open(&path);
        let (mut file, target) = (open()?, File::create(&copy)?);
        fs::read(&path)?;
        File::options().append(true).open(writes.join(&name))?.write_all(&content[OLD_BYTES..])?;
        if reopens {
            file = open()?;
        } else {
            file.lock()?;
        }
        match call {
            "copy_file_range" => {
                while rustix::fs::copy_file_range(&file, None, &target, None, NEW_BYTES)? > 0 {}
            }
            "sendfile" => while rustix::fs::sendfile(&target, &file, None, NEW_BYTES)? > 0 {},
            _ => {
                pwritev2(&file, &[IoSlice::new(b"end")], 0, ReadWriteFlags::APPEND)?;
                ensure!(fs::read(&path)? == [&content[..], b"end"].concat(), "RWF_APPEND has missed the end");
                continue;
            }
        }
        let copied = fs::read(copy)?;
        ensure!(copied == content, "{name}: wrong content, {} of {NEW_BYTES} bytes", copied.len());
    }
    Ok(())
}

/// The kernel zeroes its last page from its own length to the start of a write, where another mount has appended.
pub(super) fn written_past_an_append([writes, reads]: [&Path; 2]) -> Result<()> {
    for start in [1500, 5500] {
        let name = format!("gap-{start}");
        fs::write(writes.join(&name), [1; 1000])?;
        let file = File::options().read(true).write(true).open(reads.join(&name))?;
        let mut appender = File::options().append(true).open(writes.join(&name))?;
        appender.write_all(&[1; 500])?;
        appender.sync_all()?;
        file.read_exact_at(&mut [0; 100], 0)?;
        file.write_all_at(&[2], start)?;
        let mut content = [0; 1500];
        file.read_exact_at(&mut content, 0)?;
        ensure!(content == [1; 1500], "a write at {start} has zeroed the other mount's append");
    }
    Ok(())
}

/// A truncation upwards zeroes those bytes too, and then writes a dirty page back.
pub(super) fn extended_under_a_dirty_page([writes, reads]: [&Path; 2]) -> Result<()> {
    fs::write(writes.join("gap-dirty"), [1; 1000])?;
    let file = File::options().read(true).write(true).open(reads.join("gap-dirty"))?;
    let mut appender = File::options().append(true).open(writes.join("gap-dirty"))?;
    appender.write_all(&[1; 500])?;
    appender.sync_all()?;
    let mut mapping = Mapping::shared(&file, 0, 1000)?;
    mapping.try_store(0, &[1])?;
    file.set_len(9000)?;
    mapping.sync()?;
    file.sync_all()?;
    let content = fs::read(writes.join("gap-dirty"))?;
    ensure!(content[..1500] == [1; 1500], "a truncation has zeroed the other mount's append");
    Ok(())
}
