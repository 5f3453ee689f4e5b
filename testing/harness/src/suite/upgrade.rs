//! Upgrades a cluster from an older format version under load, as `docs/upgrading.md` describes: daemon by daemon, then
//! the format version. Outdated daemons must be listed until none remains, and a late one must learn what to upgrade.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_types::format_version::SUPPORTED;

use super::load::Load;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::shell::Finished;
use crate::status::{self, Master, Status};
use crate::{shell, wait};

const COMMAND_LIMIT: Duration = Duration::from_secs(30);
const STATE_LIMIT: Duration = Duration::from_secs(30);
/// Load after the format version has risen.
const AFTER: Duration = Duration::from_secs(1);
const THREADS: u32 = 2;
/// The mount beside the cluster's own.
const SECOND: &str = "mount-b";
/// A daemon with this line behaves like the first release.
const OLD: &str = "level_max = 1";
const NEW_LEVEL: u32 = SUPPORTED.highest().raw() as u32;

/// Returns the text about the format version change that `cluster upgrade` prints before and after it.
fn rises() -> String {
    format!("from 1 to {NEW_LEVEL}")
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    bootstrap_at_version(&mut cluster, 1)?;
    let result = scenario(context, &mut cluster);
    result.with_context(|| cluster.log_tails())?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

/// Bootstraps the cluster again from only its configuration, with daemons that support no later format version; a new
/// cluster would have the latest. Returns the names of the daemons.
pub(super) fn bootstrap_at_version(cluster: &mut Cluster, version: u32) -> Result<Vec<String>> {
    let fresh = Status::query(cluster.mooseng(&[]))?.level;
    ensure!(fresh == NEW_LEVEL, "a new cluster has format version {fresh}");
    let daemons: Vec<String> = cluster.pids().into_keys().collect();
    cluster.stop()?;
    for name in &daemons {
        let text = fs::read_to_string(cluster.config(name))?;
        fs::remove_dir_all(cluster.data().join(name))?;
        fs::create_dir_all(cluster.data().join(name))?;
        fs::write(cluster.config(name), format!("level_max = {version}\n{text}"))?;
    }
    cluster.launch()?;
    Ok(daemons)
}

pub(super) fn servers() -> impl Iterator<Item = String> {
    ["master", "chunkserver"]
        .into_iter()
        .flat_map(|kind| (1..=3).map(move |number| format!("{kind}-{number}")))
}

fn scenario(context: &Context, cluster: &mut Cluster) -> Result<()> {
    let mut second = ExtraMount::start(cluster, SECOND, "")?;
    let points = [cluster.mount_point().to_path_buf(), second.point().to_path_buf()];
    let directory = |thread: u32, point: &PathBuf| point.join("upgrade").join(format!("t{thread}"));
    let directories = points
        .iter()
        .zip([0, THREADS])
        .flat_map(|(point, first)| (first..first + THREADS).map(move |thread| directory(thread, point)));
    let seed = context.seed();
    println!("upgrade: seed {seed}");
    let mut random = Random::seeded(seed);
    wait_until_servers_registered(cluster)?;
    let mut load = Load::start(context, directories.collect(), &mut random)?;
    let mut outdated: Vec<String> = servers().chain(["mount".to_owned(), SECOND.to_owned()]).collect();
    expect_outdated(cluster, &outdated)?;
    while !outdated.is_empty() {
        let name = outdated.swap_remove(random.index(outdated.len()));
        let started = Instant::now();
        load.reset_stall();
        match name.as_str() {
            "mount" => load.without(&points[0], || {
                emulate_new_release(cluster, "mount")?;
                cluster.remount()
            })?,
            // It has the settings of the cluster's own mount, which keeps the old ones until it restarts.
            SECOND => {
                second = load.without(&points[1], || {
                    second.stop()?;
                    emulate_new_release(cluster, "mount")?;
                    ExtraMount::start(cluster, SECOND, "")
                })?;
            }
            server => {
                cluster.replace(server, |cluster| emulate_new_release(cluster, server))?;
                wait_until_servers_registered(cluster)?;
            }
        }
        expect_outdated(cluster, &outdated)?;
        load.check().with_context(|| format!("{name} was restarted"))?;
        println!(
            "upgrade: {name}: {:.1} s, longest operation {} ms",
            started.elapsed().as_secs_f64(),
            load.stall().as_millis()
        );
    }
    let done = query(cluster, &[])?;
    ensure!(
        done.status.success() && done.stdout.contains(&rises()),
        "the format version does not rise: {}{}",
        done.stdout,
        shell::tail(&done.stderr)
    );
    wait::sleep(AFTER)?;
    load.check()?;
    audit(cluster, load, &points)?;
    reject_old_daemons(cluster)?;
    second.stop()?;
    // The mount ends its session while there are masters.
    cluster.stop_one("mount")
}

/// Waits until all masters are in sync and see all chunkservers; a leader without them finds no space for new chunks.
pub(super) fn wait_until_servers_registered(cluster: &Cluster) -> Result<()> {
    let sees_all_servers = |master: &Master| master.servers_up == Some(cluster.chunkservers().into());
    wait::until(STATE_LIMIT, "all masters to see all chunkservers", || {
        let status = Status::query(cluster.mooseng(&[])).ok();
        Ok(status.is_some_and(|status| status.in_sync() && status.masters.iter().all(sees_all_servers)))
    })
}

fn query(cluster: &Cluster, args: &[&str]) -> Result<Finished> {
    shell::finish(&mut cluster.mooseng(&[&["cluster", "upgrade"], args].concat()), COMMAND_LIMIT)
}

/// Makes a daemon behave like the new release from its next start.
pub(super) fn emulate_new_release(cluster: &Cluster, name: &str) -> Result<()> {
    let config = cluster.config(name);
    let text = fs::read_to_string(&config)?;
    let kept: Vec<&str> = text.lines().filter(|line| !line.starts_with("level_max = ")).collect();
    Ok(fs::write(&config, kept.join("\n"))?)
}

/// Makes a daemon behave like the old release from its next start.
fn emulate_old_release(cluster: &Cluster, name: &str) -> Result<()> {
    let config = cluster.config(name);
    let text = fs::read_to_string(&config)?;
    // Before the first table.
    Ok(fs::write(&config, format!("{OLD}\n{text}"))?)
}

/// Waits until a dry run lists exactly these daemons as outdated or, if there are none, reports that all are ready.
fn expect_outdated(cluster: &Cluster, outdated: &[String]) -> Result<()> {
    let mut output = String::new();
    let mounts = outdated.iter().filter(|name| name.starts_with("mount")).count();
    let are_named = |output: &str| {
        servers().all(|name| output.contains(&format!("{name} (")) == outdated.contains(&name))
            && output.matches("(client, session").count() == mounts
    };
    let waited = wait::until(STATE_LIMIT, "the dry run to list the outdated daemons", || {
        let done = query(cluster, &["--dry-run"])?;
        output = format!("{}{}", done.stdout, done.stderr);
        let leader = Status::query(cluster.mooseng(&[])).ok().and_then(|it| it.leader).unwrap_or_default();
        let refused = !done.status.success();
        Ok(match () {
            () if outdated.is_empty() => !refused && output.contains(&rises()),
            // An old leader does not know of a higher format version.
            () if outdated.contains(&leader) => {
                refused && output.contains("the highest that this release supports")
            }
            () => refused && output.contains("upgrade ") && are_named(&output),
        })
    });
    waited.with_context(|| format!("outdated: {outdated:?}; output: {output}"))
}

/// Stops the load and verifies its data through the writing mounts and the others.
pub(super) fn audit(cluster: &Cluster, load: Load, points: &[PathBuf; 2]) -> Result<()> {
    let [first, second] = points;
    let mut operations = 0;
    for journal in load.finish()? {
        let mut journal = journal.lock();
        operations += journal.acknowledged;
        let (here, there) =
            if journal.directory.starts_with(first) { (first, second) } else { (second, first) };
        journal.directory = there.join(journal.directory.strip_prefix(here)?);
        let violations = journal.audit()?;
        ensure!(violations.is_empty(), "through the other mount: {}", violations.join("\n"));
    }
    println!("upgrade: {operations} operations, none failed, all are there on both mounts");
    let level = status::wait_in_sync(STATE_LIMIT, || cluster.mooseng(&[]))?.level;
    ensure!(level == NEW_LEVEL, "the format version is {level}");
    shell::stdout_within(&mut cluster.mooseng(&["fsck"]), COMMAND_LIMIT).map(drop)
}

/// Checks old-release daemons that connect after the format version has risen.
fn reject_old_daemons(cluster: &mut Cluster) -> Result<()> {
    let status = Status::query(cluster.mooseng(&[]))?;
    let master = status.follower(0).context("there is no follower")?.to_owned();
    cluster.stop_one(&master)?;
    emulate_old_release(cluster, &master)?;
    let done = shell::finish(&mut cluster.daemon("master", &cluster.config(&master)), STATE_LIMIT)?;
    let output = done.stderr.contains(&format!(
        "has format version {NEW_LEVEL}, this master supports format version 1: run a release that supports it"
    ));
    ensure!(!done.status.success() && output, "{master}: {}, {}", done.status, shell::tail(&done.stderr));
    emulate_new_release(cluster, &master)?;
    cluster.restart(&master)?;
    wait_until_servers_registered(cluster)?;

    let server = "chunkserver-1";
    cluster.stop_one(server)?;
    emulate_old_release(cluster, server)?;
    cluster.restart(server)?;
    wait::until(STATE_LIMIT, "a chunkserver to be refused", || logged_rejection(cluster, server, server))?;
    cluster.stop_one(server)?;
    emulate_new_release(cluster, server)?;
    cluster.restart(server)?;

    let late = "mount-late";
    if ExtraMount::start(cluster, late, OLD).is_ok() {
        bail!("a mount of the old release was admitted");
    }
    ensure!(
        logged_rejection(cluster, late, late)?,
        "the mount's log does not give the reason for its rejection"
    );
    println!("upgrade: a master, a chunkserver and a mount of the old release were refused");
    Ok(())
}

/// Whether a daemon's log records that it was refused, by whom and why.
fn logged_rejection(cluster: &Cluster, daemon: &str, name: &str) -> Result<bool> {
    let log = fs::read_to_string(cluster.data().join("log").join(format!("{daemon}.log")))?;
    Ok(log.contains(&format!(
        "the cluster has format version {NEW_LEVEL}, and {name} supports format version 1: upgrade {name}"
    )))
}
