//! The files of an installation, laid out as below `/usr`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::binary::Binary;
use super::units;
use crate::architecture::Architecture;
use crate::{licences, shell};

/// The names in `/sbin`. A mount has the type `fuse.mooseng` in the mount table, which `umount(8)` looks up.
const MOUNT_HELPERS: [&str; 4] =
    ["mount.mooseng", "mount.fuse.mooseng", "umount.mooseng", "umount.fuse.mooseng"];
const DAEMONS: [&str; 3] = ["mooseng-master", "mooseng-chunkserver", "mooseng-mount"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/mooseng"),
    ("fish", "share/fish/vendor_completions.d/mooseng.fish"),
    ("zsh", "share/zsh/site-functions/_mooseng"),
];
/// Files and directories of the repository, and their installed places.
const COPIED: [(&str, &str); 10] = [
    ("packaging/mfs-links", "lib/mooseng/mfs-links"),
    ("packaging/prune-updatedb", "lib/mooseng/prune-updatedb"),
    ("contrib", "share/mooseng"),
    ("LICENSE", "share/doc/mooseng/copyright"),
    ("README.md", "share/doc/mooseng/README.md"),
    ("ARCHITECTURE.md", "share/doc/mooseng/ARCHITECTURE.md"),
    ("CONTRIBUTING.md", "share/doc/mooseng/CONTRIBUTING.md"),
    ("SECURITY.md", "share/doc/mooseng/SECURITY.md"),
    ("docs", "share/doc/mooseng/docs"),
    ("examples", "share/doc/mooseng/examples"),
];

/// Fills the directory `stage` with the files that the Debian package and the RPM have below `/`.
pub(super) fn stage_package(root: &Path, binary: &Binary, directory: &Path) -> Result<()> {
    let prefix = directory.join("usr");
    stage(root, binary, &prefix, "/usr")?;
    for name in MOUNT_HELPERS {
        link("../bin/mooseng", &prefix.join("sbin").join(name))?;
    }
    // Debian's zsh reads only this directory below /usr/share.
    link("../site-functions/_mooseng", &prefix.join("share/zsh/vendor-completions/_mooseng"))?;
    copy(&root.join("packaging/logrotate"), &directory.join("etc/logrotate.d/mooseng"))?;
    normalize_modes(directory)
}

/// Fills the directory `stage` with what belongs below `prefix`.
pub(super) fn stage(root: &Path, binary: &Binary, stage: &Path, prefix: &str) -> Result<()> {
    binary.copy_stripped(&stage.join("bin/mooseng"))?;
    stage_notices(root, binary.needs.architecture, &stage.join("share/doc/mooseng"))?;
    for name in super::MFS_TOOLS {
        link("../../../bin/mooseng", &stage.join("lib/mooseng/mfs").join(name))?;
    }
    for name in DAEMONS {
        link("mooseng", &stage.join("bin").join(name))?;
    }
    for (from, to) in COPIED {
        copy(&root.join(from), &stage.join(to))?;
    }
    for (name, path) in COMPLETIONS {
        write(&stage.join(path), &shell::stdout(binary.command()?.args(["completions", name]))?)?;
    }
    let man = stage.join("share/man");
    shell::stdout(binary.command()?.arg("man").arg(&man))?;
    shell::stdout(Command::new("gzip").arg("-9nr").arg(&man))?;
    units::stage(root, stage, prefix)
}

pub(super) fn stage_notices(root: &Path, architecture: Architecture, directory: &Path) -> Result<()> {
    write(&directory.join("THIRD-PARTY-NOTICES"), &licences::notices(root, &architecture.rust_target())?)?;
    let sysroot = shell::stdout(Command::new("rustc").arg("--print=sysroot"))?;
    let library = Path::new(sysroot.trim()).join("share/doc/rust/COPYRIGHT-library.html");
    if !library.exists() {
        eprintln!(
            "xtask: the standard library's notices are left out, because {} is missing",
            library.display()
        );
        return Ok(());
    }
    copy(&library, &directory.join("THIRD-PARTY-NOTICES-rust.html"))
}

/// Copies a file, or a directory with its contents.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    if from.is_dir() {
        return fs::read_dir(from)?.try_for_each(|entry| {
            let name = entry?.file_name();
            copy(&from.join(&name), &to.join(&name))
        });
    }
    create_parent(to)?;
    fs::copy(from, to).map(drop).with_context(|| format!("copy {}", from.display()))
}

pub(super) fn write(path: &Path, text: &str) -> Result<()> {
    create_parent(path)?;
    fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

fn link(target: &str, path: &Path) -> Result<()> {
    create_parent(path)?;
    std::os::unix::fs::symlink(target, path).with_context(|| format!("link {}", path.display()))
}

/// Makes the modes independent of the builder's umask.
pub(super) fn normalize_modes(stage: &Path) -> Result<()> {
    shell::stdout(Command::new("chmod").args(["-R", "u=rwX,go=rX,ug-s"]).arg(stage)).map(drop)
}

fn create_parent(path: &Path) -> Result<()> {
    Ok(fs::create_dir_all(path.parent().context("a file has a directory")?)?)
}
