//! What a mount of an export sees and may do.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use rustix::io::Errno;

use super::{Bed, expect_content, large, names};
use crate::shell;
use crate::suite::testbed::{LIMIT, eventually, expect_errno, write_synced};

const USER: u32 = 60_001;
const ANONYMOUS: u32 = 60_002;
const NOBODY: u32 = 65_534;

/// Runs a shell command in a directory as [`USER`], who may be unable to reach it by its path. Returns whether it succeeds.
fn as_user(directory: &Path, script: &str) -> Result<bool> {
    let mut command = Command::new("setpriv");
    command.args([
        &format!("--reuid={USER}"),
        &format!("--regid={USER}"),
        "--clear-groups",
        "sh",
        "-c",
        script,
    ]);
    Ok(shell::finish(command.current_dir(directory), LIMIT)?.status.success())
}

fn expect_owner(path: &Path, id: u32) -> Result<()> {
    let found = fs::metadata(path).map(|it| (it.uid(), it.gid()))?;
    ensure!(found == (id, id), "{} belongs to {found:?}, not to {id}", path.display());
    Ok(())
}

/// Writes a file that only this user may read and write.
fn write_private(path: &Path, owner: u32) -> Result<()> {
    write_synced(path, &large(1))?;
    chown(path, Some(owner), Some(owner))?;
    Ok(fs::set_permissions(path, Permissions::from_mode(0o600))?)
}

fn expect_denied<T>(what: &str, result: std::io::Result<T>) -> Result<()> {
    let kind = result.err().map(|error| error.kind());
    ensure!(kind == Some(std::io::ErrorKind::PermissionDenied), "{what}: {kind:?} instead of a denial");
    Ok(())
}

pub(super) fn subtree(bed: &Bed) -> Result<()> {
    let (inside, outside) = (bed.directory("tree/inside")?, bed.directory("tree/outside")?);
    write_synced(&inside.join("old"), &large(1))?;
    write_synced(&outside.join("secret"), b"secret")?;
    std::os::unix::fs::symlink("../outside/secret", inside.join("link"))?;
    bed.create("subtree", "tree/inside", &["--squash", "none"])?;
    let mount = bed.mount("subtree")?;
    let top = mount.point();
    ensure!(names(top)? == ["link", "old"], "the export has {:?}", names(top));
    expect_content(&top.join("old"), &large(1))?;
    expect_errno("follow a link to the outside", fs::read(top.join("link")), Errno::NOENT.raw_os_error())?;

    fs::create_dir(top.join("d"))?;
    write_synced(&top.join("d/new"), &large(2))?;
    fs::rename(top.join("d/new"), top.join("d/renamed"))?;
    expect_content(&inside.join("d/renamed"), &large(2))?;
    expect_owner(&inside.join("d/renamed"), 0)?;

    // A directory that leaves the export takes its files with it, and the export follows its own directory.
    let left = fs::File::open(top.join("d"))?;
    fs::rename(inside.join("d"), outside.join("d"))?;
    let created = rustix::fs::mkdirat(&left, "late", 0o755.into());
    ensure!(created.is_err() && !outside.join("d/late").exists(), "a directory outside was changed");
    drop(left);
    fs::rename(&inside, bed.full("tree/moved"))?;
    write_synced(&top.join("after"), b"after")?;
    expect_content(&bed.full("tree/moved/after"), b"after")?;
    mount.stop()
}

pub(super) fn read_only(bed: &Bed) -> Result<()> {
    let (full, mount) = bed.export("frozen", &["--read-only", "--squash", "none"])?;
    write_synced(&full.join("file"), &large(1))?;
    let (file, new) = (mount.point().join("file"), mount.point().join("new"));
    expect_content(&file, &large(1))?;
    for (what, result) in [
        ("write", fs::write(&file, "x")),
        ("create", fs::write(&new, "x")),
        ("mkdir", fs::create_dir(&new)),
        ("rename", fs::rename(&file, &new)),
        ("link", fs::hard_link(&file, &new)),
        ("chmod", fs::set_permissions(&file, Permissions::from_mode(0o777))),
        ("unlink", fs::remove_file(&file)),
    ] {
        expect_errno(what, result, Errno::ROFS.raw_os_error())?;
    }
    ensure!(names(&full)? == ["file"], "the export has {:?}", names(&full));
    expect_content(&full.join("file"), &large(1))?;
    mount.stop()
}

/// Root squash is the default.
pub(super) fn root_squash(bed: &Bed) -> Result<()> {
    let (full, mount) = bed.export("squashed", &[])?;
    let top = mount.point();
    write_private(&full.join("roots"), 0)?;
    write_private(&full.join("users"), USER)?;
    write_synced(&top.join("by-root"), &large(2))?;
    expect_owner(&full.join("by-root"), NOBODY)?;
    expect_content(&full.join("by-root"), &large(2))?;
    ensure!(as_user(top, "echo x > by-user && cat users && echo x >> users")?, "a user was denied own files");
    expect_owner(&full.join("by-user"), USER)?;
    ensure!(!as_user(top, "cat roots")?, "a user has read root's file");
    for name in ["roots", "users"] {
        let path = top.join(name);
        expect_denied(&format!("read {name}"), fs::read(&path))?;
        expect_denied(&format!("write {name}"), fs::write(&path, "x"))?;
        expect_denied(&format!("chmod {name}"), fs::set_permissions(&path, Permissions::from_mode(0o666)))?;
        expect_denied(&format!("unlink {name}"), fs::remove_file(&path))?;
    }
    expect_denied("give a file to root", chown(top.join("by-root"), Some(0), None))?;
    expect_content(&full.join("roots"), &large(1))?;
    mount.stop()
}

pub(super) fn all_squash(bed: &Bed) -> Result<()> {
    let id = ANONYMOUS.to_string();
    let (full, mount) = bed.export("public", &["--squash", "all", "--anon-uid", &id, "--anon-gid", &id])?;
    let top = mount.point();
    write_private(&full.join("users"), USER)?;
    write_private(&full.join("shared"), ANONYMOUS)?;
    write_synced(&top.join("by-root"), b"x")?;
    ensure!(as_user(top, "echo x > by-user && cat shared && echo x >> by-root")?, "a user is not anonymous");
    ["by-root", "by-user"].iter().try_for_each(|name| expect_owner(&full.join(name), ANONYMOUS))?;
    expect_content(&top.join("shared"), &large(1))?;
    ensure!(!as_user(top, "cat users")?, "a user has kept its identity");
    expect_denied("read a user's file", fs::read(top.join("users")))?;
    mount.stop()
}

/// An export above a cell, one of the cell, and one inside it.
pub(super) fn cells(bed: &Bed) -> Result<()> {
    bed.directory("above")?;
    bed.cluster.admin(&["cell", "create", "/above/cell"])?;
    let deep = eventually("the cell", || {
        write_synced(&bed.directory("above/cell")?.join("top"), b"top")?;
        bed.directory("above/cell/deep")
    })?;
    ensure!(fs::metadata(&deep)?.ino() >> 48 != 0, "the directory is not in a cell");
    for (name, path, to_deep) in [
        ("above", "above", "cell/deep"),
        ("junction", "above/cell", "deep"),
        ("deep", "above/cell/deep", "."),
    ] {
        bed.create(name, path, &[])?;
        let mount = bed.mount(name)?;
        ensure!(names(mount.point())? == names(&bed.full(path))?, "{name} has {:?}", names(mount.point()));
        write_synced(&mount.point().join(to_deep).join(name), &large(3))?;
        expect_content(&deep.join(name), &large(3))?;
        expect_owner(&deep.join(name), NOBODY)?;
        ensure!(super::commands::state(bed, name)? == "active");
        mount.stop()?;
    }
    Ok(())
}
