//! Changes without conflicts: `sync --remote`, renames, and the calls that a shared directory refuses.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};

use anyhow::{Result, ensure};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::{CHUNKED_BYTES, EAST, Load, NORTH, WEST, converge, create, expect_absent, expect_equal_trees};
use crate::random::Random;
use crate::regions::{Proxied, REGIONS, SharedDir, others};
use crate::suite::testbed::{expect_errno, expect_tree, write_synced};
use crate::tree;

/// The rename of such a tree takes several log entries.
const LARGE_TREE_ENTRIES: usize = 1025;

/// When `sync --remote` returns, the other mounts show the changes, although they have cached the old state.
pub(super) fn sync_remote(regions: &Proxied, load: Load) -> Result<()> {
    // No round is due during the step, unless it is asked for.
    let shared = SharedDir::create(regions, "sync", &["--interval", "10m"])?;
    let mut random = Random::seeded(load.seed);
    let mut bytes = random.bytes(3 * CHUNKED_BYTES);
    fs::write(shared.directory(EAST).join("file"), &bytes)?;
    for (turn, region) in REGIONS.into_iter().enumerate() {
        let (top, patch, at) = (shared.directory(region), random.bytes(5000), turn * CHUNKED_BYTES);
        File::options().write(true).open(top.join("file"))?.write_all_at(&patch, at as u64)?;
        bytes[at..at + patch.len()].copy_from_slice(&patch);
        setxattr(top.join("file"), "user.writer", region.as_bytes(), XattrFlags::empty())?;
        fs::set_permissions(top.join("file"), Permissions::from_mode([0o600, 0o640, 0o755][turn]))?;
        std::os::unix::fs::symlink("file", top.join(region))?;
        shared.sync_remote(regions, region)?;
        for other in others(region) {
            let (top, mut value) = (shared.directory(other), [0; 16]);
            super::expect_versions(&top, "file", &[&bytes])?;
            let length = getxattr(top.join("file"), "user.writer", &mut value[..])?;
            ensure!(value[..length] == *region.as_bytes(), "{other} has an old extended attribute");
        }
        expect_equal_trees(&shared)?;
    }
    Ok(())
}

/// Renames fetch no data, whichever region makes them.
pub(super) fn renames(regions: &Proxied, load: Load) -> Result<()> {
    /// All fetches of the markers together are less than one file.
    const FILE_BYTES: usize = 1 << 20;
    let shared = create(regions, "renames")?;
    let (east, west) = (shared.directory(EAST), shared.directory(WEST));
    let mut random = Random::seeded(load.seed);
    let bytes = random.bytes(FILE_BYTES);
    fs::create_dir(east.join("directory"))?;
    write_synced(&east.join("file"), &bytes)?;
    write_synced(&east.join("directory/file"), &random.bytes(FILE_BYTES))?;
    // The status lags. It includes all earlier rounds once it includes a later file.
    let mut fetched = |marker: &str| {
        converge(regions, &shared)?;
        let counted = |region| {
            let is_idle = |it: &crate::regions::MemberStatus| it.sources.iter().all(|it| it.bytes_to_do == 0);
            anyhow::Ok(shared.wait_for(regions, region, "the counters", is_idle)?.fetched_bytes())
        };
        let before = [counted(EAST)?, counted(WEST)?, counted(NORTH)?];
        for region in [EAST, WEST] {
            let file = shared.directory(region).join(format!("{marker}-{region}"));
            write_synced(&file, &random.bytes(CHUNKED_BYTES))?;
        }
        converge(regions, &shared)?;
        let grown = REGIONS.into_iter().zip(before).map(|(region, before)| {
            let status = shared.wait_for(regions, region, "the counters", |it| it.fetched_bytes() > before);
            status.map(|it| it.fetched_bytes())
        });
        grown.collect::<Result<Vec<_>>>()
    };
    let before = fetched("first")?;
    ensure!(before[2] >= 2 * FILE_BYTES as u64, "the counters miss data: {before:?}");
    fs::rename(east.join("directory"), east.join("moved"))?;
    fs::rename(west.join("file"), west.join("renamed"))?;
    // East has imported no version of this file, so it finds the base by its path.
    converge(regions, &shared)?;
    let edited = fs::File::options().write(true).open(west.join("moved/file"))?;
    std::os::unix::fs::FileExt::write_all_at(&edited, b"an edit", 0)?;
    edited.sync_all()?;
    drop(edited);
    let after = fetched("second")?;
    let is_small = before.iter().zip(&after).all(|(before, after)| after - before < FILE_BYTES as u64);
    ensure!(is_small, "renames and an edit have fetched a file: {before:?} bytes before, {after:?} after");
    super::expect_versions(&east, "renamed", &[bytes])?;
    ensure!(west.join("moved/file").exists(), "the renamed directory has lost its file");
    ["file", "directory"].iter().try_for_each(|name| expect_absent(&west.join(name)))
}

pub(super) fn refusals(regions: &Proxied, _: Load) -> Result<()> {
    let shared = create(regions, "refusals")?;
    let top = shared.directory(EAST);
    let (file, reserved) = (top.join("file"), top.join("file.conflict-c3e1n42"));
    fs::write(&file, b"content")?;
    expect_errno("a hard link", fs::hard_link(&file, top.join("link")), libc::EPERM)?;
    expect_errno("creating a conflict name", File::create(&reserved), libc::EINVAL)?;
    expect_errno("a rename to a conflict name", fs::rename(&file, &reserved), libc::EINVAL)?;

    let (large, moved) = (top.join("large"), top.join("moved"));
    fs::create_dir(&large)?;
    (0..LARGE_TREE_ENTRIES).try_for_each(|number| fs::write(large.join(number.to_string()), [1]))?;
    let expected = tree::digest(&large)?;
    fs::rename(&large, &moved)?;
    shared.sync_remote(regions, EAST)?;
    expect_tree(&shared.directory(WEST).join("moved"), &expected)?;
    expect_absent(&shared.directory(WEST).join("large"))
}
