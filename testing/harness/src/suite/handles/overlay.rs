//! Overlayfs with a local lower layer, and its upper layer and work directory on the mount.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use super::LIMIT;
use crate::shell;

/// A mounted overlay.
struct Overlay(PathBuf);

impl Overlay {
    fn mount(on_mount: &Path, local: &Path) -> Result<Overlay> {
        let (there, here) = (on_mount.display(), local.display());
        let options = format!("lowerdir={here}/lower,upperdir={there}/upper,workdir={there}/work");
        let merged = local.join("merged");
        shell::stdout(Command::new("mount").args(["-t", "overlay", "overlay", "-o", &options]).arg(&merged))?;
        Ok(Overlay(merged))
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        shell::clean_up(Command::new("umount").arg(&self.0), LIMIT);
    }
}

fn names(directory: &Path) -> Result<Vec<String>> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

pub(super) fn run(on_mount: &Path, local: &Path) -> Result<()> {
    let is_known =
        || fs::read_to_string("/proc/filesystems").is_ok_and(|known| known.contains("\toverlay\n"));
    if !is_known() {
        crate::skip::note("this kernel has not loaded overlayfs");
        return Ok(());
    }
    for directory in
        [local.join("lower/tree"), local.join("merged"), on_mount.join("upper"), on_mount.join("work")]
    {
        fs::create_dir_all(directory)?;
    }
    for name in ["appended", "moved", "removed", "replaced", "tree/file"] {
        fs::write(local.join("lower").join(name), name)?;
    }
    let overlay = Overlay::mount(on_mount, local)?;
    let merged = |name: &str| local.join("merged").join(name);
    File::options().append(true).open(merged("appended"))?.write_all(b" more")?;
    fs::rename(merged("moved"), merged("arrived"))?;
    fs::remove_file(merged("removed"))?;
    fs::remove_file(merged("replaced"))?;
    fs::write(merged("replaced"), "new")?;
    fs::remove_dir_all(merged("tree"))?;
    fs::create_dir(merged("tree"))?;
    let check = || {
        let listed = names(&merged(""))?;
        ensure!(listed == ["appended", "arrived", "replaced", "tree"], "the overlay has {listed:?}");
        ensure!(names(&merged("tree"))?.is_empty(), "a new directory shows the lower one");
        for (name, content) in [("appended", "appended more"), ("arrived", "moved"), ("replaced", "new")] {
            ensure!(fs::read_to_string(merged(name))? == content, "{name} has the wrong content");
        }
        Ok(())
    };
    check()?;
    drop(overlay);
    for name in ["moved", "removed"] {
        let whiteout = fs::symlink_metadata(on_mount.join("upper").join(name))?;
        ensure!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0, "{name} is no whiteout");
    }
    let _overlay = Overlay::mount(on_mount, local)?;
    check()
}
