//! The disks of all masters run out of space for a while. No master stops, and no change is lost.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::random::Random;
use crate::{shell, status, wait};

const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
const LIMIT: Duration = Duration::from_secs(60);
/// Files with one large extended attribute each: together more than a master keeps in memory before it writes to its store.
const FILES: u64 = 160;
const VALUE_BYTES: usize = 60_000;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("mounting small disks needs root".to_owned()));
    }
    let options = context.options();
    for master in MASTERS {
        let dir = options.data.join(master);
        fs::create_dir_all(&dir)?;
        shell::stdout(Command::new("mount").args(["-t", "tmpfs", "-o", "size=128m", "tmpfs"]).arg(&dir))?;
    }
    let mut cluster = Cluster::start(&options)?;
    let survived = fill_and_free(&mut cluster);
    survived.with_context(|| cluster.log_tails())?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

fn fill_and_free(cluster: &mut Cluster) -> Result<()> {
    let (data, mount) = (cluster.data().to_owned(), cluster.mount_point().to_owned());
    let ballast = |master: &str| data.join(master).join("ballast");
    let log = |master: &str| fs::read_to_string(data.join(format!("log/{master}.log"))).unwrap_or_default();
    write_files(&mount, 0)?;
    // The Raft log needs no new space for the next round then.
    wait::until(LIMIT, "all masters to have a spare log segment", || {
        // A master fills its spare segment in steps, one after each log batch.
        setxattr(&mount, "user.step", b"", XattrFlags::empty())?;
        Ok(MASTERS.iter().all(|master| data.join(master).join("log/prepared.spare").exists()))
    })?;
    for master in MASTERS {
        let filled = std::io::copy(&mut std::io::repeat(1), &mut File::create(ballast(master))?);
        ensure!(
            filled.is_err_and(|error| error.raw_os_error() == Some(libc::ENOSPC)),
            "{master} did not fill up"
        );
    }
    write_files(&mount, 1)?;
    wait::until(LIMIT, "all masters to retry a write", || {
        Ok(MASTERS.iter().all(|master| log(master).matches("reopening it and retrying").count() >= 3))
    })?;
    MASTERS.iter().try_for_each(|master| fs::remove_file(ballast(master)))?;
    write_files(&mount, 2)?;
    for master in MASTERS {
        cluster.pid(master)?;
    }
    cluster.stop()?;
    cluster.launch()?;
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    let mut value = vec![0; VALUE_BYTES];
    for number in 0..3 * FILES {
        getxattr(mount.join(number.to_string()), "user.value", &mut value[..])?;
        ensure!(
            value == Random::seeded(number).bytes(VALUE_BYTES),
            "file {number} has a wrong attribute value"
        );
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"])).map(drop)
}

fn write_files(mount: &Path, round: u64) -> Result<()> {
    for number in round * FILES..(round + 1) * FILES {
        let path = mount.join(number.to_string());
        File::create(&path)?;
        setxattr(&path, "user.value", &Random::seeded(number).bytes(VALUE_BYTES), XattrFlags::empty())?;
    }
    Ok(())
}
