//! Mirrors on clusters of three regions: content, traffic, interrupted rounds and promotions. Each step has its own
//! cell, so `--steps` can select any of them.

mod content;
mod overwrite;
mod promotion;
mod resume;
mod snapshots;
mod traffic;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::steps::{EVERY_SECOND, Load, Plan, Steps};
use super::{Context, Outcome};
use crate::regions::{Mirrored, Proxied};
use crate::tree::{self, Digest};

/// Three in each region, so that a cell can hold the code 2+1.
const CHUNKSERVERS: u32 = 9;
const LOST_AND_FOUND: &str = "lost+found";

const CLUSTERS: [Steps; 2] = [
    (
        &[
            ("content", content::first_and_later_rounds),
            ("overwrite", overwrite::run),
            ("renames", traffic::renames),
            ("bandwidth", traffic::bandwidth),
            ("planned", promotion::planned),
            ("snapshots", snapshots::run),
        ],
        &[("resume", resume::run)],
    ),
    (
        &[],
        &[
            ("isolated", content::isolated),
            ("forced", promotion::forced),
            ("patches", super::small_changes::mirrored),
        ],
    ),
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let load = Load {
        seed: context.seed(),
        files: context.scale(20, 1000),
        large_mib: context.scale(3, 150),
        rounds: context.rounds.unwrap_or(context.scale(1, 4)),
    };
    Plan { suite: "mirrors", chunkservers: CHUNKSERVERS, clusters: &CLUSTERS, load }.run(context)
}

/// Waits for a round, and then requires that the mirror equals the primary at once.
fn expect_mirrored(regions: &Proxied, cell: &Mirrored, primary: &str, mirror: &str) -> Result<()> {
    cell.sync_remote(regions, primary)?;
    let expected = describe(&cell.directory(primary))?;
    tree::expect_equal(&format!("{} in {mirror}", cell.path), &expected, &describe(&cell.directory(mirror))?)
}

/// Returns everything about a cell that its mirror must reproduce. `lost+found` belongs to one cell, and changes the
/// attributes of the root directory, so both are left out.
fn describe(top: &Path) -> Result<Digest> {
    let (mut found, mut directories) = (Digest::new(), vec![top.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).with_context(|| format!("list {}", directory.display()))? {
            let path = entry?.path();
            if path == top.join(LOST_AND_FOUND) {
                continue;
            }
            let line = describe_object(&path).with_context(|| format!("read {}", path.display()))?;
            found.insert(path.strip_prefix(top)?.to_string_lossy().into_owned(), line);
            if path.symlink_metadata()?.is_dir() {
                directories.push(path);
            }
        }
    }
    Ok(found)
}

fn describe_object(path: &Path) -> Result<String> {
    let meta = path.symlink_metadata()?;
    let mut buffer = vec![0; 1 << 20];
    let mut checksum = 0;
    if meta.is_file() {
        let mut file = File::open(path)?;
        while let count @ 1.. = file.read(&mut buffer)? {
            checksum = crc32c::crc32c_append(checksum, &buffer[..count]);
        }
    }
    let length = rustix::fs::llistxattr(path, &mut buffer[..64 << 10])?;
    let (names, mut xattrs) = (String::from_utf8(buffer[..length].to_vec())?, BTreeMap::new());
    for name in names.split_terminator('\0') {
        let length = rustix::fs::lgetxattr(path, name, &mut buffer[..64 << 10])?;
        xattrs.insert(name, crc32c::crc32c(&buffer[..length]));
    }
    // An object has the same count in every cell of a junction.
    let count = meta.ino() & ((1 << 48) - 1);
    let (owner, mtime, target) =
        ((meta.uid(), meta.gid()), (meta.mtime(), meta.mtime_nsec()), fs::read_link(path).ok());
    let (mode, links, size) = (meta.mode(), meta.nlink(), meta.size());
    Ok(format!("{count} {mode:o} {owner:?} {links} {size} {mtime:?} {target:?} {xattrs:?} {checksum:x}"))
}
