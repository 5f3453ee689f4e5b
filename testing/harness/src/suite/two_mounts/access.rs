//! One mount writes a file and changes its mode. The other must check the next open against the new mode.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Result, anyhow, ensure};

use crate::suite::applications::repeating;
use crate::suite::differential::become_user;

const ROUNDS: u64 = 40;
const USER: u32 = 61_002;

/// The kernel discards attributes that overlap an invalidation of the file's pages.
pub(super) fn changed_with_content(points: [&Path; 2]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("two_mounts: acting as another user needs root");
        return Ok(());
    }
    let [here, there] = points.map(|point| point.join("access"));
    fs::write(&here, [1; 300_000])?;
    let directory = File::open(points[1])?;
    let may_open = || {
        become_user(USER)?;
        anyhow::Ok(
            rustix::fs::openat(&directory, "access", rustix::fs::OFlags::RDWR, rustix::fs::Mode::empty())
                .is_ok(),
        )
    };
    let opens = || {
        std::thread::scope(|scope| scope.spawn(may_open).join()).map_err(|_| anyhow!("a thread panicked"))?
    };
    for round in 0..ROUNDS {
        fs::read(&there)?;
        let (writer, mode) = (File::options().write(true).open(&here)?, [0o600, 0o666][round as usize % 2]);
        writer.write_all_at(&[2; 100], round % 3 * 150_000 + round * 100)?;
        writer.sync_data()?;
        fs::set_permissions(&here, Permissions::from_mode(mode))?;
        let is_open = opens()?;
        ensure!(
            is_open == (mode == 0o666),
            "round {round}: with mode {mode:o}, another user's open succeeds: {is_open}"
        );
    }
    former_owner_is_refused(&here, &there, &directory, [0o600, 0o007])?;
    former_owner_is_refused(&here, &there, &directory, [0o4755, 0o755])?;
    // Beside constant changes the kernel misses some modes, and the mount must refuse in its place.
    let (writer, _reader) = (File::open(&here)?, File::open(&there)?);
    let touch = || Ok(writer.set_modified(SystemTime::now())?);
    repeating(touch, || {
        for mode in [0o666, 0o600].repeat(3 * ROUNDS as usize) {
            writer.set_permissions(Permissions::from_mode(mode))?;
            ensure!(!opens()? || mode == 0o666, "another user has opened a busy private file");
        }
        Ok(())
    })
}

/// The kernel checks a `chmod` against the owner that it has cached.
fn former_owner_is_refused(here: &Path, there: &Path, directory: &File, [old, new]: [u32; 2]) -> Result<()> {
    let _reader = File::open(there)?;
    chown(here, Some(USER), None)?;
    (0..2).try_for_each(|_| fs::metadata(there).map(drop))?;
    chown(here, Some(0), None)?;
    fs::set_permissions(here, Permissions::from_mode(old))?;
    let chmod = || {
        become_user(USER)?;
        anyhow::Ok(rustix::fs::chmodat(
            directory,
            "access",
            rustix::fs::Mode::from_raw_mode(new),
            rustix::fs::AtFlags::empty(),
        ))
    };
    let result =
        std::thread::scope(|scope| scope.spawn(chmod).join()).map_err(|_| anyhow!("a thread panicked"))??;
    ensure!(result == Err(rustix::io::Errno::PERM), "the former owner's chmod to {new:o} gives {result:?}");
    Ok(())
}
