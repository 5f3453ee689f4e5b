//! Calls that use the kernel's length of a file without refreshing it, after another mount has extended the file.

use std::fs::{self, File};
use std::io::{IoSlice, Write as _};
use std::path::Path;

use anyhow::{Result, ensure};
use rustix::io::{ReadWriteFlags, pwritev2};

use crate::random::Random;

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
