//! Checks that the data of every earlier release opens intact, accepts changes, and upgrades to the current format
//! version ([`crate::fixture`]).

mod regions;
mod snapshots;
mod stacks;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_types::format_version::SUPPORTED;

use super::{Context, Outcome, syscall};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::{fixture, release, shell, status, wait};

const LIMIT: Duration = Duration::from_secs(90);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    // The ports of a fixture are fixed. A network namespace keeps concurrent test runs apart.
    if rustix::process::geteuid().is_root()
        && shell::has_program("ip")
        && syscall::enter_own_network().is_ok()
    {
        shell::stdout(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    }
    let is_selected = context.step_filter(&release::ALL)?;
    for (number, commit) in (0..).zip(release::ALL).filter(|(_, commit)| is_selected(commit)) {
        let data = context.options_for(number).data;
        let directory = data.parent().context("a data directory has a parent")?;
        let listing = fixture::unpack(&context.root, commit, directory)?;
        let (checked, mut cluster) = if commit == release::WITH_REGIONS {
            let mut proxied = fixture::regions::start(&context.binary, directory)?;
            (regions::check(&mut proxied, directory, &listing), proxied.cluster)
        } else {
            let options = fixture::options(&context.binary, directory);
            let mut cluster = Cluster::start(&options)?;
            let checked = match commit {
                release::WITH_SNAPSHOTS => snapshots::check(&mut cluster, directory, &listing),
                release::WITH_STACKS => stacks::check(&mut cluster, directory, &listing),
                _ => check(&mut cluster, &options.mount, commit, &listing),
            };
            (checked, cluster)
        };
        checked.with_context(|| format!("data of {commit}\n{}", cluster.log_tails()))?;
        cluster.stop()?;
        println!("release_data: all {} objects of {commit} are intact", listing.lines().count());
    }
    Ok(Outcome::Passed)
}

fn check(cluster: &mut Cluster, mount: &Path, commit: &str, listing: &str) -> Result<()> {
    expect_listing(mount, listing)?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    if commit != release::FIRST {
        let path = mount.join(fixture::TRASHED);
        shell::stdout(cluster.mooseng(&["trash", "restore"]).arg(&path))?;
        ensure!(fs::read(&path)? == fixture::pattern(70_000, 4), "the file from the trash has changed");
    }
    fixture::populate(&mount.join("before-upgrade"))?;
    if commit == release::WITH_SNAPSHOTS {
        snapshots::clone_and_restore(cluster, &mount.join("before-upgrade"))?;
    }
    raise_level(cluster)?;
    for dir in ["stored", "logged/by-two"].map(|dir| mount.join(dir)) {
        let mut content = fs::read(dir.join("overwritten"))?;
        content.extend(b"appended");
        std::io::Write::write_all(
            &mut fs::File::options().append(true).open(dir.join("overwritten"))?,
            b"appended",
        )?;
        ensure!(fs::read(dir.join("overwritten"))? == content, "an append has changed other bytes");
        rustix::fs::removexattr(dir.join("block"), "user.one")?;
        fs::remove_file(dir.join("sparse"))?;
    }
    // The masters compare their hashes every 64 entries, and one that differs stops.
    for number in 0..200 {
        rustix::fs::setxattr(mount, "user.count", &[number], rustix::fs::XattrFlags::empty())?;
    }
    wait::until(LIMIT, "all chunks to be healthy", || {
        Ok(Chunks::query(cluster).is_ok_and(|chunks| chunks.is_at_goal()))
    })?;
    let changed = fixture::listing(mount)?;
    cluster.stop()?;
    cluster.launch()?;
    expect_listing(mount, &changed)?;
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    super::usage::expect_totals(cluster, mount)?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    let mut find = Command::new("find");
    find.arg(cluster.data()).args([
        "-name",
        "damaged-*",
        "-o",
        "-name",
        "out-of-service",
        "-o",
        "-path",
        "*/damaged/*",
    ]);
    let damaged = shell::stdout(&mut find)?;
    ensure!(damaged.is_empty(), "data was moved aside:\n{damaged}");
    Ok(())
}

/// Runs `cluster upgrade` until it succeeds: it is refused while a daemon has yet to connect.
pub(super) fn raise_level(cluster: &Cluster) -> Result<()> {
    let mut output = String::new();
    let raised = wait::until(LIMIT, "the format version to rise", || {
        let done = shell::finish(&mut cluster.mooseng(&["cluster", "upgrade"]), LIMIT)?;
        output = done.stdout + &done.stderr;
        let status = status::Status::query(cluster.mooseng(&[]));
        Ok(status.is_ok_and(|status| status.level == u32::from(SUPPORTED.highest().raw())))
    });
    raised.context(output)
}

fn expect_listing(mount: &Path, expected: &str) -> Result<()> {
    expect_lines(&fixture::listing(mount)?, expected)
}

fn expect_lines(found: &str, expected: &str) -> Result<()> {
    if let Some((expected, found)) = expected.lines().zip(found.lines()).find(|(one, other)| one != other) {
        bail!("expected {expected}\n   found {found}");
    }
    ensure!(found == expected, "{} objects instead of {}", found.lines().count(), expected.lines().count());
    Ok(())
}
