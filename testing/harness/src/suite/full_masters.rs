//! The masters' disks run out of space, and their stores are damaged. No master stops, and no change is lost.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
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
        shell::stdout(Command::new("mount").args(["-t", "tmpfs", "-o", "size=192m", "tmpfs"]).arg(&dir))?;
    }
    let mut cluster = Cluster::start(&options)?;
    let survived = [refuse_growth, refuse_writes, fill_one, rot, fill_all]
        .iter()
        .try_for_each(|case| case(&mut cluster));
    survived.with_context(|| cluster.log_tails())?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

/// Takes all but `free_bytes` of a master's disk, as another program would.
fn fill(cluster: &Cluster, master: &str, free_bytes: u64) -> Result<()> {
    let path = cluster.data().join(master).join("ballast");
    let mut ballast = File::options().create(true).append(true).open(path)?;
    let stat = rustix::fs::fstatvfs(&ballast)?;
    if free_bytes > 0 {
        let bytes = (stat.f_bavail * stat.f_frsize).saturating_sub(free_bytes);
        return Ok(rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, bytes)?);
    }
    let filled = std::io::copy(&mut std::io::repeat(1), &mut ballast);
    ensure!(
        filled.is_err_and(|error| error.raw_os_error() == Some(libc::ENOSPC)),
        "{master} did not fill up"
    );
    Ok(())
}

fn free(cluster: &Cluster, masters: &[&str]) -> Result<()> {
    masters.iter().try_for_each(|master| fs::remove_file(cluster.data().join(master).join("ballast")))?;
    wait_healthy(cluster)
}

fn wait_healthy(cluster: &Cluster) -> Result<()> {
    wait::until(LIMIT, "a healthy cluster", || Ok(shell::stdout(&mut cluster.mooseng(&["health"])).is_ok()))
}

fn logged(cluster: &Cluster, master: &str, text: &str) -> usize {
    fs::read_to_string(cluster.data().join(format!("log/{master}.log")))
        .unwrap_or_default()
        .matches(text)
        .count()
}

fn leader(cluster: &Cluster) -> Result<String> {
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?.leader.context("no leader")
}

/// Small files fill the disks. All that were accepted survive a restart, and deleting them returns the space.
fn refuse_growth(cluster: &mut Cluster) -> Result<()> {
    let mount = cluster.mount_point().to_owned();
    wait::until(LIMIT, "all masters to have a spare log segment", || {
        // A master fills its spare segment in steps, one after each log batch.
        (0..8).try_for_each(|_| setxattr(&mount, "user.step", b"", XattrFlags::empty()))?;
        Ok(MASTERS.iter().all(|master| cluster.data().join(master).join("log/prepared.spare").exists()))
    })?;
    MASTERS.iter().try_for_each(|master| fill(cluster, master, 60 << 20))?;
    let small = mount.join("small");
    fs::create_dir(&small)?;
    let (path, content) =
        (|number: u64| small.join(number.to_string()), |number| Random::seeded(number).bytes(4000));
    let refused =
        (0..20_000).find_map(|number| Some((number, fs::write(path(number), content(number)).err()?)));
    let (count, error) = refused.context("no file was refused")?;
    ensure!(error.raw_os_error() == Some(libc::ENOSPC), "file {count}: {error}");
    cluster.stop()?;
    cluster.launch()?;
    for number in 0..count {
        ensure!(fs::read(path(number))? == content(number), "file {number} of {count} is wrong");
    }
    fs::remove_dir_all(&small)?;
    wait_healthy(cluster)?;
    fs::create_dir(&small)?;
    free(cluster, &MASTERS)
}

/// An existing file can be overwritten, but grows only while the masters have their reserve.
fn refuse_writes(cluster: &mut Cluster) -> Result<()> {
    let path = cluster.mount_point().join("existing");
    fs::write(&path, "")?;
    let file = File::options().write(true).open(&path)?;
    let mut length = 0;
    let mut grow_until = |what, errno: Option<i32>| {
        wait::until(LIMIT, what, || {
            let written = file.write_all_at(b"x", length);
            length += u64::from(written.is_ok());
            file.sync_all()?;
            Ok(written.err().and_then(|error| error.raw_os_error()) == errno)
        })
    };
    grow_until("the file to grow", None)?;
    MASTERS.iter().try_for_each(|master| fill(cluster, master, 12 << 20))?;
    grow_until("a write to get ENOSPC", Some(libc::ENOSPC))?;
    file.write_all_at(b"x", 0).and_then(|()| file.sync_all()).context("an overwrite")?;
    free(cluster, &MASTERS)?;
    grow_until("the file to grow again", None)?;
    ensure!(fs::read(&path)? == vec![b'x'; usize::try_from(length)?], "the file is wrong");
    Ok(())
}

/// The leader's disk has no byte left until its log needs a new segment, also across a restart.
fn fill_one(cluster: &mut Cluster) -> Result<()> {
    let (victim, value) = (leader(cluster)?, vec![1; VALUE_BYTES]);
    let waits = |cluster: &Cluster| logged(cluster, &victim, "the log waits for space");
    let before = waits(cluster);
    fill(cluster, &victim, 0)?;
    write_files(cluster.mount_point(), 0)?;
    wait::until(2 * LIMIT, "the log to run out of space", || {
        (0..50)
            .try_for_each(|_| setxattr(cluster.mount_point(), "user.step", &value, XattrFlags::empty()))?;
        Ok(waits(cluster) > before)
    })?;
    cluster.replace(&victim, |_| Ok(()))?;
    wait::until(LIMIT, "health to name the disk", || {
        let health = shell::finish(&mut cluster.mooseng(&["health"]), LIMIT)?.stdout;
        Ok(health.contains(&format!("metadata disk of {victim}")) && !health.contains("MASTER_DOWN"))
    })?;
    free(cluster, &[&victim])
}

/// A scrub finds damage on both followers, and then a read finds it on the leader.
fn rot(cluster: &mut Cluster) -> Result<()> {
    let first = leader(cluster)?;
    let followers: Vec<&str> = MASTERS.into_iter().filter(|master| *master != first).collect();
    damage_and_rebuild(cluster, &followers, &["scrub", "start"])?;
    damage_and_rebuild(cluster, &[&leader(cluster)?], &["fsck"])
}

fn damage_and_rebuild(cluster: &Cluster, masters: &[&str], command: &[&str]) -> Result<()> {
    let rebuilds = || masters.iter().map(|master| logged(cluster, master, "rebuilt the metadata store"));
    let before: Vec<usize> = rebuilds().collect();
    for master in masters {
        let data = cluster.data().join(master);
        let store = fs::read_to_string(data.join("store.current")).unwrap_or_else(|_| "store".into());
        for table in fs::read_dir(data.join(store.trim()).join("keyspaces/1/tables"))? {
            // A compaction may just have removed it.
            let Ok(table) = File::options().write(true).open(table?.path()) else { continue };
            (50..table.metadata()?.len()).step_by(4096).try_for_each(|at| table.write_all_at(b"rot", at))?;
        }
    }
    // `fsck` fails if it ends before the rebuild.
    shell::finish(&mut cluster.mooseng(command), LIMIT)?;
    wait::until(2 * LIMIT, "the stores to be rebuilt", || {
        Ok(rebuilds().zip(&before).all(|(now, before)| now > *before))
    })?;
    wait_healthy(cluster)
}

/// No master can write its store for a while.
fn fill_all(cluster: &mut Cluster) -> Result<()> {
    let mount = cluster.mount_point().to_owned();
    write_files(&mount, 1)?;
    let retries = || MASTERS.map(|master| logged(cluster, master, "reopening it and retrying"));
    let before = retries();
    MASTERS.iter().try_for_each(|master| fill(cluster, master, 0))?;
    fs::remove_dir(mount.join("small"))?;
    wait::until(LIMIT, "all masters to retry a write", || {
        // A master may reclaim space and complete its write. It then needs a full disk and a change again.
        MASTERS.iter().try_for_each(|master| fill(cluster, master, 0))?;
        File::open(&mount)?.set_modified(std::time::SystemTime::now())?;
        wait::sleep(Duration::from_secs(1))?;
        Ok(retries().iter().zip(before).all(|(now, before)| *now >= before + 3))
    })?;
    free(cluster, &MASTERS)?;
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
