//! Data directories that earlier releases wrote, in `testing/fixtures`: how they are written and unpacked.
//!
//! A fixture holds a cluster of three masters, and a listing of its files as that release showed them. The
//! files below `stored` precede an orderly stop. Those below `logged` precede a `kill -9` of all daemons, so they exist only in
//! the Raft logs and in dirty chunk copies. One master is killed earlier, and lacks the end of the log.

mod backdated;
pub(crate) mod regions;
pub(crate) mod snapshots;
pub(crate) mod stacks;

use std::fmt::Write as _;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ring::digest::{self, SHA256};
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, setxattr};

use crate::cluster::{Cluster, Options};
use crate::status::Status;
use crate::{release, shell, wait};

/// The masters' addresses are part of their stored state, so a fixture always uses the same ports.
const PORT_BASE: u16 = 25_950;
const CHUNK: u64 = mooseng_types::CHUNK_SIZE;
const LISTING: &str = "listing.txt";
/// A file in the trash, in the fixtures of releases that have one.
pub(crate) const TRASHED: &str = "trashed";

/// The cluster of a fixture in the directory `directory`.
pub(crate) fn options(binary: &Path, directory: &Path) -> Options {
    let (data, mount) = (directory.join("data"), directory.join("mnt"));
    Options { binary: binary.to_owned(), data, mount, port_base: PORT_BASE, masters: 3, chunkservers: 3 }
}

fn archive(root: &Path, commit: &str) -> PathBuf {
    root.join(format!("testing/fixtures/{commit}.tar.gz"))
}

/// Unpacks a fixture into `directory`, and returns its listing.
pub(crate) fn unpack(root: &Path, commit: &str, directory: &Path) -> Result<String> {
    fs::create_dir_all(directory)?;
    let mut tar = Command::new("tar");
    shell::stdout(tar.args(["--no-same-owner", "-xzf"]).arg(archive(root, commit)).current_dir(directory))?;
    Ok(fs::read_to_string(directory.join(LISTING))?)
}

/// Writes the fixture of a release with that release's binary.
pub(crate) fn write(root: &Path, commit: &str) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("mooseng-fixture-").tempdir()?;
    let binary = release::binary(root, commit)?;
    match commit {
        release::WITH_REGIONS => regions::write(&binary, directory.path())?,
        release::WITH_SNAPSHOTS => snapshots::write(&binary, directory.path())?,
        release::WITH_STACKS => stacks::write(&binary, directory.path())?,
        _ => write_site(commit, &binary, directory.path())?,
    }
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "--sort=name", "--exclude=data/log", "--exclude=data/run"]);
    // This file names the boot of this machine. Without it, a fixture opens everywhere as it would after a power cut.
    tar.args(["--exclude=disk/mount", "-czf"]);
    let listings = [LISTING, regions::MIRROR_LISTING, stacks::VOLUME_IDS]
        .into_iter()
        .chain(snapshots::FILES)
        .filter(|it| directory.path().join(it).exists());
    shell::stdout(tar.arg(archive(root, commit)).args(listings).arg("data").current_dir(directory.path()))?;
    println!("wrote {}", archive(root, commit).display());
    Ok(())
}

fn write_site(commit: &str, binary: &Path, directory: &Path) -> Result<()> {
    let options = options(binary, directory);
    let mut cluster = Cluster::start(&options)?;
    populate(&options.mount.join("stored"))?;
    if commit != release::FIRST {
        add_coded_file(&cluster)?;
    }
    cluster.stop()?;
    cluster.launch()?;
    add_logged_files(&cluster)?;
    if commit != release::FIRST {
        add_trashed_file(&cluster, &options.mount)?;
    }
    crash(&mut cluster, &options.mount, directory, |_| Ok(()))
}

/// Makes files before and after it kills a follower.
fn add_logged_files(cluster: &Cluster) -> Result<()> {
    populate(&cluster.mount_point().join("logged/by-all"))?;
    let status = Status::query(cluster.mooseng(&[]))?;
    cluster.kill(status.follower(0).context("there is no follower")?)?;
    populate(&cluster.mount_point().join("logged/by-two"))
}

/// Writes the listing of `mount` into `directory`, and kills all daemons right after `last`, whose result is kept until then.
fn crash<T>(
    cluster: &mut Cluster,
    mount: &Path,
    directory: &Path,
    last: impl FnOnce(&Cluster) -> Result<T>,
) -> Result<()> {
    // It stays open, so its write lease is held when the daemons die.
    let mut open = File::create(mount.join("logged/open"))?;
    open.write_all(&pattern(100_000, 0))?;
    open.sync_all()?;
    File::open(mount.join("logged"))?.sync_all()?;
    fs::write(directory.join(LISTING), listing(mount)?)?;
    let _kept = last(cluster)?;
    cluster.kill_all();
    Ok(())
}

/// Bytes that compress well, yet differ between blocks and between files.
pub(crate) fn pattern(length: usize, salt: u8) -> Vec<u8> {
    (0..length).map(|at| ((at % 7 + at / 4096) as u8).wrapping_add(salt)).collect()
}

/// Makes one object of each kind, and files in each state that the metadata distinguishes.
pub(crate) fn populate(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir.join("directory/empty"))?;
    let create = |name: &str, length: usize| -> Result<File> {
        let mut file = File::create(dir.join(name))?;
        file.write_all(&pattern(length, name.as_bytes()[0]))?;
        file.sync_all()?;
        Ok(file)
    };
    for (name, length) in
        [("empty", 0), ("inline", 100), ("block", 20_000), ("deleted", 70_000), ("old-name", 9)]
    {
        create(name, length)?;
    }
    let sparse = create("sparse", 10_000)?;
    sparse.write_all_at(&pattern(10_000, 1), CHUNK + 5)?;
    let overwritten = create("overwritten", 300_000)?;
    overwritten.write_all_at(&pattern(10_000, 2), 60_000)?;
    let truncated = create("truncated", 200_000)?;
    truncated.set_len(70_000)?;
    truncated.set_len(150_000)?;
    [sparse, overwritten, truncated].iter().try_for_each(File::sync_all)?;
    fs::remove_file(dir.join("deleted"))?;
    fs::rename(dir.join("old-name"), dir.join("directory/renamed"))?;
    fs::hard_link(dir.join("block"), dir.join("directory/hard-link"))?;
    std::os::unix::fs::symlink("../inline", dir.join("directory/symlink"))?;
    shell::stdout(Command::new("mkfifo").arg(dir.join("fifo")))?;
    fs::set_permissions(dir.join("inline"), Permissions::from_mode(0o640))?;
    for (name, attribute) in [("block", "user.one"), ("block", "user.two"), ("directory", "user.three")] {
        setxattr(dir.join(name), attribute, attribute.as_bytes(), XattrFlags::empty())?;
    }
    Ok(File::open(dir)?.sync_all()?)
}

fn add_coded_file(cluster: &Cluster) -> Result<()> {
    let coded = cluster.mount_point().join("coded");
    fs::create_dir(&coded)?;
    shell::stdout(&mut cluster.mooseng(&["class", "create", "coded", "--keep", "@2+1"]))?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "coded"]).arg(&coded))?;
    fs::write(coded.join("file"), pattern(4 << 20, 3))?;
    shell::stdout(&mut cluster.mooseng(&["config", "set", "parts_delay", "1s"]))?;
    wait::until(Duration::from_secs(60), "a file to be erasure-coded", || {
        let disk = cluster.data().join("chunkserver-1/disk");
        Ok(!shell::stdout(Command::new("find").arg(disk).args(["-name", "*.p0?.data"]))?.is_empty())
    })
}

/// Must follow the restart: release 7debab5 purges the trash while its chunkservers are down.
fn add_trashed_file(cluster: &Cluster, mount: &Path) -> Result<()> {
    let trashed = mount.join(TRASHED);
    shell::stdout(&mut cluster.mooseng(&["class", "change", "default", "--trash-retention", "36500d"]))?;
    fs::write(&trashed, pattern(70_000, 4))?;
    File::open(&trashed)?.sync_all()?;
    fs::remove_file(&trashed)?;
    Ok(File::open(mount)?.sync_all()?)
}

/// One line for each object below `top`, with its attributes, its extended attributes and a hash of its content.
pub(crate) fn listing(top: &Path) -> Result<String> {
    let (mut lines, mut pending) = (Vec::new(), vec![top.to_owned()]);
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let line = describe(&path).with_context(|| format!("read {}", path.display()))?;
            lines.push(format!("{} {line}\n", path.strip_prefix(top)?.display()));
            pending.extend(path.symlink_metadata()?.is_dir().then_some(path));
        }
    }
    lines.sort();
    Ok(lines.concat())
}

fn describe(path: &Path) -> Result<String> {
    let found = path.symlink_metadata()?;
    let (inode, mode, links, size) = (found.ino(), found.mode(), found.nlink(), found.len());
    let mut line = format!("inode={inode} mode={mode:o} links={links} size={size} mtime={}", found.mtime());
    if found.is_symlink() {
        write!(line, " target={}", fs::read_link(path)?.display())?;
    } else if found.is_file() {
        let digest = digest::digest(&SHA256, &fs::read(path)?);
        write!(line, " sha256={}", hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower))?;
    }
    let (mut names, mut value) = ([0; 256], [0; 256]);
    let length = llistxattr(path, &mut names[..])?;
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let length = lgetxattr(path, name, &mut value[..])?;
        write!(line, " {}={}", name.escape_ascii(), value[..length].escape_ascii())?;
    }
    Ok(line)
}
