//! A mirror reproduces every kind of object, refuses changes, and needs no other region.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use rustix::fs::{XattrFlags, removexattr, setxattr};

use super::{EVERY_SECOND, Load, describe, expect_mirrored};
use crate::random::Random;
use crate::regions::{AWAY, Fault, HOME, Mirrored, Proxied, Stretched as _};
use crate::suite::testbed::{eventually, expect_errno, write_synced, write_tree};
use crate::{fixture, shell, tree};

pub(super) fn first_and_later_rounds(regions: &Proxied, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "content")?;
    let (top, mut random) = (cell.directory(HOME), Random::seeded(load.seed));
    write_tree(&top.join("tree"), load.files, load.seed)?;
    fixture::populate(&top)?;
    write_synced(&top.join("large"), &random.bytes(load.large_mib << 20))?;
    shell::stdout(Command::new("setfacl").args(["-m", "u:60001:rx,d:g:60002:r"]).arg(top.join("directory")))?;
    write_coded(regions, &top.join("coded"), &random.bytes(1 << 20))?;
    cell.add_mirror(regions, &EVERY_SECOND)?;
    expect_mirrored(regions, &cell, HOME, AWAY)?;
    refuses_changes(&cell.directory(AWAY))?;

    // The mount of the mirror has all of this in its caches.
    for name in ["large", "coded", "inline", "sparse"] {
        File::options().write(true).open(top.join(name))?.write_all_at(&random.bytes(70_000), 50)?;
    }
    let truncated = File::options().write(true).open(top.join("overwritten"))?;
    truncated.set_len(1000).and_then(|()| truncated.set_len(200_000))?;
    fs::remove_dir_all(top.join("tree/a0"))?;
    fs::rename(top.join("directory/renamed"), top.join("truncated"))?;
    fs::remove_file(top.join("block"))?;
    fs::rename(top.join("directory"), top.join("tree/moved"))?;
    fs::create_dir(top.join("block"))?;
    removexattr(top.join("tree/moved/hard-link"), "user.one")?;
    fs::set_permissions(top.join("empty"), Permissions::from_mode(0o400))?;
    expect_mirrored(regions, &cell, HOME, AWAY)?;

    // A region without a cell of the junction uses the primary.
    write_synced(&cell.directory("north").join("from-north"), b"content")?;
    expect_mirrored(regions, &cell, HOME, AWAY)?;
    cell.command(regions, "remove", AWAY, &[])?;
    eventually("the primary to serve the mirror's region", || {
        write_synced(&cell.directory(AWAY).join("from-away"), b"content")
    })?;
    ensure!(fs::read(top.join("from-away"))? == b"content", "the file differs in the primary");
    Ok(())
}

/// Writes a file, and waits until it is erasure-coded.
fn write_coded(regions: &Proxied, file: &Path, bytes: &[u8]) -> Result<()> {
    let (cluster, path) = (&regions.cluster, &file.to_string_lossy());
    cluster.admin(&["config", "set", "parts_delay", "1s"])?;
    cluster.admin(&["class", "create", "coded", "--keep", "@2+1"])?;
    write_synced(file, b"")?;
    cluster.admin_eventually(&["file", "class", "--set", "coded", path])?;
    write_synced(file, bytes)?;
    eventually("the file to be erasure-coded", || {
        let info: crate::suite::erasure_coding::Info = cluster.admin_json(&["file", "info", path])?;
        ensure!(info.is_coded(2, 1), "{info:?}");
        Ok(())
    })
}

fn refuses_changes(top: &Path) -> Result<()> {
    let (file, new) = (top.join("block"), top.join("new"));
    let write = || {
        let file = File::options().write(true).open(&file)?;
        file.write_all_at(b"x", 0)
    };
    let attempts = [
        ("create", File::create(&new).map(drop)),
        ("mkdir", fs::create_dir(&new)),
        ("symlink", std::os::unix::fs::symlink("block", &new)),
        ("link", fs::hard_link(&file, &new)),
        ("rename", fs::rename(&file, &new)),
        ("write", write()),
        ("truncate", File::create(&file).map(drop)),
        ("chmod", fs::set_permissions(&file, Permissions::from_mode(0o600))),
        ("setxattr", setxattr(&file, "user.new", b"x", XattrFlags::empty()).map_err(Into::into)),
        ("unlink", fs::remove_file(&file)),
        ("rmdir", fs::remove_dir(top.join("directory/empty"))),
    ];
    attempts
        .into_iter()
        .try_for_each(|(call, result)| expect_errno(&format!("{call} in a mirror"), result, libc::EROFS))
}

/// The mirror's region is cut off before it has read anything. The primary keeps working.
pub(super) fn isolated(regions: &mut Proxied, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "isolated")?;
    write_tree(&cell.directory(HOME).join("before"), load.files, load.seed)?;
    cell.add_mirror(regions, &EVERY_SECOND)?;
    cell.sync_remote(regions, HOME)?;
    let expected = describe(&cell.directory(HOME))?;

    regions.begin(Fault::Isolate(AWAY))?;
    let check = || {
        write_tree(&cell.directory(HOME).join("during"), load.files, load.seed ^ 1)?;
        tree::expect_equal("the isolated mirror", &expected, &describe(&cell.directory(AWAY))?)
    };
    let checked = check();
    regions.end(Fault::Isolate(AWAY))?;
    checked?;
    expect_mirrored(regions, &cell, HOME, AWAY)
}
