//! Quotas on real mounts: `EDQUOT` comes from `create` or `write`, and exactly at the limit.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::{LIMIT, du, sh};
use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::{shell, status, wait};

const BLOCK: [u8; 1 << 14] = [7; 1 << 14];
/// Defines a shell function that expects its command to exceed a quota.
const FULL: &str = r#"full() { ! said=$("$@" 2>&1) && [[ $said = *"quota exceeded"* ]] || { echo "$*: $said" >&2; exit 1; }; }"#;

fn quota(cluster: &Cluster, words: &str) -> Result<String> {
    shell::stdout(cluster.mooseng(&["quota"]).args(words.split(' ')))
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    accepted_data(cluster).context("data from before the quota")?;
    programs(cluster)?;
    soft_limit(cluster).context("a soft limit")?;
    thin_images(cluster).context("a quota on allocated bytes")?;
    unlinked_files(cluster).context("open files without a name")?;
    let extra = [("second", ""), ("third", ""), ("exclusive", EXCLUSIVE)]
        .map(|(name, settings)| ExtraMount::start(cluster, name, settings));
    let (extra, own) = (extra.into_iter().collect::<Result<Vec<_>>>()?, cluster.mount_point().to_owned());
    let mounts: Vec<&Path> = extra.iter().map(ExtraMount::point).chain([own.as_path()]).collect();
    race(cluster, &mounts, "bytes", 48 << 20).context("the race for bytes")?;
    race(cluster, &mounts, "inodes", 600).context("the race for inodes")
}

/// Returns `None` for `EDQUOT`.
fn unless_full<T>(result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::QuotaExceeded => Ok(None),
        other => Ok(Some(other?)),
    }
}

fn accepted_data(cluster: &Cluster) -> Result<()> {
    let directory = cluster.mount_point().join("early");
    fs::create_dir(&directory)?;
    let mut file = File::create(directory.join("dirty"))?;
    file.write_all(&BLOCK)?;
    quota(cluster, "set /early --bytes 1")?;
    wait::until(LIMIT, "EDQUOT", || Ok(unless_full(file.write_all(&BLOCK))?.is_none()))?;
    file.sync_all()?;
    ensure!(fs::read(directory.join("dirty"))?.starts_with(&BLOCK), "the data is lost");
    quota(cluster, "remove /early")?;
    wait::until(LIMIT, "a write", || Ok(unless_full(file.write_all(&BLOCK))?.is_some()))
}

fn programs(cluster: &Cluster) -> Result<()> {
    sh(cluster.mount_point(), "mkdir q; head -c 5M /dev/urandom >big; echo x >small")?;
    quota(cluster, "set /q --bytes 4MiB --inodes 100")?;
    quota(cluster, "set --user 4242 --bytes 1MiB")?;
    quota(cluster, "set --group 4242 --inodes 1")?;
    let run_all = |scripts: &[&str]| {
        scripts
            .iter()
            .try_for_each(|script| sh(cluster.mount_point(), &format!("{FULL}; {script}")).map(drop))
    };
    run_all(&[
        "full cp big q/; full truncate -s 5M q/big; full fallocate -l 5M q/big; rm q/big",
        "full mv big q/; test -s big; rm -f q/big; mv small q/; mv q/small .",
        "exec 3>q/gone; rm q/gone; full sh -c 'head -c 5M /dev/zero >&3'",
    ])?;
    if rustix::process::geteuid().is_root() {
        run_all(&[
            "full chown 4242 big; chown 4242 small; full dd if=big of=small oflag=append conv=notrunc bs=64k",
            "mkdir team; chgrp 4242 team; chmod g+s team; full touch team/f; rmdir team; chgrp 4242 big",
        ])?;
    } else {
        crate::skip::note("the quotas of other users and groups need root");
    }
    run_all(&[
        r#"truncate -s 1M q/f; test "$(df -k --output=size,used,itotal,iused q | tail -1 | xargs)" = '4096 1024 100 1'"#,
        "truncate -s 4M q/f; dd if=big of=q/f bs=1M count=4 conv=notrunc,fsync; mv q renamed",
    ])?;
    let (list, health) =
        (quota(cluster, "list --near")?, shell::finish(&mut cluster.mooseng(&["health"]), LIMIT)?.stdout);
    ensure!(list.contains("/renamed") && health.contains("QUOTA_NEAR_LIMIT"), "{list}{health}");
    Ok(())
}

/// Holes count neither in a new image nor in its clone, and an overwrite works at the limit.
fn thin_images(cluster: &Cluster) -> Result<()> {
    fs::create_dir(cluster.mount_point().join("thin"))?;
    quota(cluster, "set /thin --bytes 8MiB --count allocated")?;
    let run = |script: &str| sh(&cluster.mount_point().join("thin"), &format!("set -e; {FULL}; {script}"));
    let put = "put() { dd if=/dev/urandom of=$1 bs=1M seek=$2 count=$3 conv=notrunc,fsync status=none; }";
    run(&format!(
        "{put}; truncate -s 1T image; put image 5000 2; put gap 70000 1; fallocate -o 71G -l 16M gap"
    ))?;
    let top = cluster.mount_point().join("thin");
    shell::stdout(cluster.mooseng(&["clone"]).args([top.join("image"), top.join("clone")]))?;
    run(&format!("{put}; full put image 0 4; put image 5000 2; put clone 5001 1"))?;
    let listed: serde_json::Value =
        serde_json::from_str(&quota(cluster, &format!("list {} --json", top.display()))?)?;
    let own = &listed["quotas"][0];
    ensure!(own["counts"] == "allocated" && own["used_bytes"] == 8 << 20, "the quotas are {listed}");
    run(&format!("{put}; fallocate --punch-hole -l 1M image; put image 9 1; full put image 20 1")).map(drop)
}

/// Files count for as long as they are open, and no longer.
fn unlinked_files(cluster: &Cluster) -> Result<()> {
    let directory = cluster.mount_point().join("unlinked");
    fs::create_dir(&directory)?;
    quota(cluster, "set /unlinked --bytes 1MiB")?;
    let write = |blocks: usize| -> Result<Option<File>> {
        let mut file = tempfile::tempfile_in(&directory)?;
        let written = unless_full((0..blocks).try_for_each(|_| file.write_all(&BLOCK)))?;
        file.sync_all()?;
        Ok(written.map(|()| file))
    };
    let first = write(48)?.context("the first file does not fit")?;
    ensure!(write(32)?.is_none(), "two open files hold more than the limit");
    let small = (0..40).map_while(|_| write(4).transpose()).collect::<Result<Vec<File>>>()?;
    ensure!(small.len() <= 4, "{} further files fit", small.len());
    drop((first, small));
    wait::until(LIMIT, "the space of a closed file", || Ok(write(48)?.is_some()))?;
    (0..3).try_for_each(|_| write(48)?.map(drop).context("a closed file still counts"))
}

fn soft_limit(cluster: &Cluster) -> Result<()> {
    fs::create_dir(cluster.mount_point().join("soft"))?;
    quota(cluster, "set /soft --soft-bytes 1KiB --grace 2s")?;
    let mut file = File::create(cluster.mount_point().join("soft/f"))?;
    file.write_all(&BLOCK)?;
    file.sync_all()?;
    wait::until(LIMIT, "the end of the grace period", || Ok(unless_full(file.write_all(b"x"))?.is_none()))?;
    file.set_len(0)?;
    Ok(file.write_all(&BLOCK)?)
}

/// Writes files of up to `blocks_max` blocks until the quota is full. Returns the accepted files and bytes.
fn fill(directory: &Path, blocks_max: u64) -> Result<(u64, u64)> {
    let (mut files, mut bytes) = (0, 0);
    while let Some(mut file) = unless_full(File::create(directory.join(files.to_string())))? {
        files += 1;
        for _ in 0..files * 37 % blocks_max {
            if unless_full(file.write_all(&BLOCK))?.is_none() {
                file.sync_all()?;
                return Ok((files, bytes));
            }
            bytes += BLOCK.len() as u64;
        }
    }
    Ok((files, bytes))
}

/// Fills one quota from all mounts, and kills the leader meanwhile.
fn race(cluster: &mut Cluster, mounts: &[&Path], resource: &str, limit: u64) -> Result<()> {
    sh(cluster.mount_point(), &format!("mkdir -p {resource}/{{0..3}}"))?;
    quota(cluster, &format!("set /{resource} --{resource} {limit}"))?;
    let leader = status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?.leader.context("no leader")?;
    let (root, is_bytes) = (cluster.mount_point().join(resource), resource == "bytes");
    let (files, bytes) = thread::scope(|scope| {
        let start = |(number, mount): (usize, &&Path)| {
            let directory = mount.join(format!("{resource}/{number}"));
            scope.spawn(move || fill(&directory, if is_bytes { 100 } else { 2 }))
        };
        let writers: Vec<_> = mounts.iter().enumerate().map(start).collect();
        wait::until(LIMIT, "the first files", || Ok(du(cluster, &root)?["files"].as_u64() > Some(4)))?;
        cluster.kill(&leader)?;
        cluster.restart(&leader)?;
        writers.into_iter().try_fold((0, 0), |sum, writer| {
            let (files, bytes) = writer.join().map_err(|_| anyhow!("a writer panicked"))??;
            anyhow::Ok((sum.0 + files, sum.1 + bytes))
        })
    })?;
    mounts.iter().try_for_each(|mount| shell::stdout(cluster.mooseng(&["sync"]).arg(mount)).map(drop))?;
    let (stored, accepted) = (du(cluster, &root)?, if is_bytes { bytes } else { files + 4 });
    ensure!(
        stored["files"] == files && stored["length_bytes"] == bytes,
        "accepted {files} files and {bytes} bytes: {stored}"
    );
    ensure!(accepted == limit, "the mounts accepted {accepted} of {limit} {resource}");
    Ok(())
}
