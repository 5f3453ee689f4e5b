//! Access times under `relatime`, and birth times, as another mount sees them.

use std::fs::{self, File, FileTimes};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::LIMIT;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

fn atime(path: &Path) -> Result<SystemTime> {
    Ok(fs::metadata(path)?.accessed()?)
}

fn ctime(path: &Path) -> Result<(i64, u32)> {
    let time = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::CTIME)?.stx_ctime;
    Ok((time.tv_sec, time.tv_nsec))
}

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let (top, old) = (cluster.mount_point(), SystemTime::UNIX_EPOCH + Duration::from_secs(1000));
    let set_old = |path: &Path| File::open(path)?.set_times(FileTimes::new().set_accessed(old));
    fs::create_dir(top.join("listed"))?;
    fs::write(top.join("read"), "content")?;
    fs::write(top.join("restored"), "content")?;
    ["listed", "read", "restored"].iter().try_for_each(|name| set_old(&top.join(name)))?;
    fs::read(top.join("read"))?;
    ensure!(atime(&top.join("read"))? == old, "a default mount updates access times");
    shell::stdout(cluster.mooseng(&["sync"]).arg(top))?;

    let reader = ExtraMount::start(cluster, "relatime", "relatime = true")?;
    let there = |name: &str| reader.point().join(name);
    // The ctime may advance once more at write-back, and the writer's kernel may still have the earlier one.
    let changed = ctime(&there("read"))?;
    fs::read(there("restored"))?;
    set_old(&there("restored"))?;
    ensure!(fs::read_dir(there("listed"))?.count() == 0, "the directory has entries");
    fs::read(there("read"))?;
    let first = atime(&there("read"))?;
    ensure!(first > old && atime(&there("listed"))? > old, "a read does not show on its own mount");
    wait::until(LIMIT, "the access times to reach another mount", || {
        Ok(atime(&top.join("read"))? == first && atime(&top.join("listed"))? > old)
    })?;
    fs::read(there("read"))?;
    ensure!(atime(&there("read"))? == first, "a second read counts");
    ensure!(ctime(&top.join("read"))? == changed, "a read changed the ctime");

    let born = fs::metadata(there("read"))?.created()?;
    fs::write(top.join("read"), "changed")?;
    let fresh = ExtraMount::start(cluster, "birth", "")?;
    let seen = fs::metadata(fresh.point().join("read"))?;
    fresh.stop()?;
    ensure!(seen.created()? == born && born < seen.modified()?, "the birth time differs or has changed");
    fs::read(there("read"))?;
    reader.stop()?;
    ensure!(atime(&top.join("read"))? > first, "unmounting lost a read after a change");
    ensure!(atime(&top.join("restored"))? == old, "a read overrode a time that was set later");
    Ok(())
}
