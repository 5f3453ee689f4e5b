//! Checks that every change that may clear set-user-ID and set-group-ID behaves on a mount as on a local file system.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use rustix::fs::{AtFlags, CWD, FallocateFlags, FileType, Gid, Mode, OFlags, Uid};

use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount};

const OWNER: u32 = 60_001;
const GROUP: u32 = 60_002;
const OTHER: u32 = 60_003;

/// Name, user, group and supplementary group.
const CALLERS: [(&str, u32, u32, u32); 5] = [
    ("root", 0, 0, 0),
    ("owner", OWNER, GROUP, OTHER),
    ("owner-outside-group", OWNER, OTHER, OTHER),
    ("member", OTHER, OTHER, GROUP),
    ("other", OTHER, OTHER, OTHER),
];
const MODES: [u32; 2] = [0o6666, 0o6777];
const KINDS: [FileType; 6] = [
    FileType::RegularFile,
    FileType::Directory,
    FileType::Fifo,
    FileType::Socket,
    FileType::CharacterDevice,
    FileType::BlockDevice,
];

#[derive(Debug, Clone, Copy)]
enum Change {
    Chown,
    Chgrp,
    ChownNothing,
    Write,
    WriteCached,
    Append,
    Truncate,
    OpenTruncate,
    Allocate,
    AllocateInside,
}

const OF_OWNERS: [Change; 3] = [Change::Chown, Change::Chgrp, Change::ChownNothing];
const OF_CONTENT: [Change; 7] = [
    Change::Write,
    Change::WriteCached,
    Change::Append,
    Change::Truncate,
    Change::OpenTruncate,
    Change::Allocate,
    Change::AllocateInside,
];

pub(super) fn match_a_local_file_system(cluster: &Cluster, local: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("signals: set-user-ID is not compared, which needs root");
        return Ok(());
    }
    let expected = modes(&local.join("privileges"))?;
    let exclusive = ExtraMount::start(cluster, "privileges", EXCLUSIVE)?;
    for directory in
        [cluster.mount_point().join("privileges"), exclusive.point().join("privileges-exclusive")]
    {
        let found = modes(&directory)?;
        let differing = found.iter().zip(&expected).filter(|(found, expected)| found != expected);
        let differing: Vec<_> =
            differing.map(|((case, ours), (_, local))| format!("{case}: {ours:o}, not {local:o}")).collect();
        ensure!(differing.is_empty(), "{}:\n{}", directory.display(), differing.join("\n"));
    }
    println!("signals: {} changes leave the same modes as on a local file system", expected.len());
    exclusive.stop()
}

/// Makes every change to an object of its own, and returns the modes that result.
fn modes(directory: &Path) -> Result<Vec<(String, u32)>> {
    fs::create_dir(directory)?;
    let (handle, mut modes) = (File::open(directory)?, Vec::new());
    for (caller, uid, gid, supplementary) in CALLERS {
        let mut cases = Vec::new();
        for (kind, mode) in KINDS.into_iter().flat_map(|kind| MODES.map(|mode| (kind, mode))) {
            let of_content = OF_CONTENT.into_iter().filter(|_| kind == FileType::RegularFile);
            for change in OF_OWNERS.into_iter().chain(of_content) {
                let name = format!("{caller}-{change:?}-{kind:?}-{mode:o}");
                make(&directory.join(&name), kind, mode)?;
                cases.push((name, change));
            }
        }
        let as_caller = || -> Result<()> {
            // These change the calling thread only.
            rustix::thread::set_thread_groups(&[Gid::from_raw(supplementary)])?;
            rustix::thread::set_thread_gid(Gid::from_raw(gid))?;
            rustix::thread::set_thread_uid(Uid::from_raw(uid))?;
            cases.iter().try_for_each(|(name, change)| apply(&handle, name, *change))
        };
        std::thread::scope(|scope| scope.spawn(as_caller).join())
            .map_err(|_| anyhow!("a caller panicked"))??;
        for (name, _) in cases {
            let mode = fs::metadata(directory.join(&name))?.mode() & 0o7777;
            modes.push((name, mode));
        }
    }
    Ok(modes)
}

fn make(path: &Path, kind: FileType, mode: u32) -> Result<()> {
    match kind {
        FileType::RegularFile => fs::write(path, b"content")?,
        FileType::Directory => fs::create_dir(path)?,
        // The device is never opened.
        _ => rustix::fs::mknodat(CWD, path, kind, Mode::empty(), rustix::fs::makedev(1, 3))?,
    }
    std::os::unix::fs::chown(path, Some(OWNER), Some(GROUP))?;
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}

fn apply(directory: &File, name: &str, change: Change) -> Result<()> {
    let open =
        |flags| rustix::fs::openat(directory, name, flags | OFlags::CLOEXEC, Mode::empty()).map(File::from);
    let chown = |uid: Option<u32>, gid: Option<u32>| {
        match rustix::fs::chownat(
            directory,
            name,
            uid.map(Uid::from_raw),
            gid.map(Gid::from_raw),
            AtFlags::empty(),
        ) {
            // A refused change must leave the mode alone.
            Err(rustix::io::Errno::PERM) => Ok(()),
            other => other,
        }
    };
    match change {
        Change::Chown => chown(Some(OWNER), None)?,
        Change::Chgrp => chown(None, Some(OTHER))?,
        Change::ChownNothing => chown(None, None)?,
        Change::Write => open(OFlags::WRONLY)?.write_all(b"x")?,
        Change::WriteCached => open(OFlags::RDWR)?.write_all(b"x")?,
        Change::Append => open(OFlags::WRONLY | OFlags::APPEND)?.write_all(b"x")?,
        Change::Truncate => open(OFlags::WRONLY)?.set_len(1)?,
        Change::OpenTruncate => drop(open(OFlags::WRONLY | OFlags::TRUNC)?),
        Change::Allocate => rustix::fs::fallocate(open(OFlags::WRONLY)?, FallocateFlags::empty(), 0, 100)?,
        Change::AllocateInside => {
            rustix::fs::fallocate(open(OFlags::WRONLY)?, FallocateFlags::empty(), 0, 1)?
        }
    }
    Ok(())
}
