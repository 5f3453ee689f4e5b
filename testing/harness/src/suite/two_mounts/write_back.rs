//! New small files that one mount has closed but not yet sent to the masters (docs/design/leases.md). The other mount
//! must see them complete, even after a leader change, and a late write-back must not overwrite its writes.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::suite::shared::KernelLeases;
use crate::{shell, status, wait};

/// Files of one round.
const FILES: usize = 60;
/// Lengths of inline files and of files in a chunk.
const LENGTHS: [usize; 4] = [1, 4096, 5000, 200_000];
/// The first mount's write-back delay, unless the content is recalled.
const DELAY: Duration = Duration::from_millis(500);
/// The masters wait for 2.5 s.
const SILENCE: Duration = Duration::from_secs(4);
const LEADER_LIMIT: Duration = Duration::from_secs(20);

pub(super) fn write_back(cluster: &Cluster, rounds: u32, leases: KernelLeases) -> Result<()> {
    let delay = format!("{}\nclose_delay_ms = {}", leases.settings(), DELAY.as_millis());
    let b = ExtraMount::start(cluster, "mount-f", leases.settings())?;
    for round in 0..rounds {
        // Use a new mount: each round ends with a loss, after which a mount does not delay write-back for a while.
        let a = ExtraMount::start(cluster, "mount-e", &delay)?;
        let name = format!("closed-{leases:?}-{round}");
        let [here, there] = [a.point(), b.point()].map(|point| point.join(&name));
        fs::create_dir(&here)?;
        open_recalls_content(&here, &there)?;
        listing_recalls_content(&here, &there)?;
        under_another_leader(cluster, &here, &there)?;
        while_chunkservers_are_silent(cluster, &here, &there)?;
        written_by_another(&a, &here, &there)?;
        a.stop()?;
    }
    println!("two_mounts: write-back: {} files, each complete when read", FILES * 3 * rounds as usize);
    b.stop()
}

fn content(number: usize) -> Vec<u8> {
    let length = LENGTHS[number % LENGTHS.len()];
    (0..length).map(|at| (at / 7 + number) as u8).collect()
}

fn is_complete(directory: &Path, name: &str, number: usize) -> Result<()> {
    let found = fs::read(directory.join(name)).with_context(|| name.to_owned())?;
    ensure!(found == content(number), "{name}, closed, has wrong content ({} bytes)", found.len());
    Ok(())
}

/// Checks that a reader does not wait for the write-back delay. Without the recall, every file of a length would wait, so
/// the fastest of each length decides, and other load on the machine does not.
fn open_recalls_content(here: &Path, there: &Path) -> Result<()> {
    let mut fastest = LENGTHS.map(|_| Duration::MAX);
    for number in 0..FILES {
        let (name, started) = (format!("opened-{number}"), Instant::now());
        fs::write(here.join(&name), content(number))?;
        is_complete(there, &name, number)?;
        let time = &mut fastest[number % LENGTHS.len()];
        *time = started.elapsed().min(*time);
    }
    ensure!(fastest.iter().all(|time| *time < DELAY / 2), "closed files are seen only after {fastest:?}");
    Ok(())
}

fn listing_recalls_content(here: &Path, there: &Path) -> Result<()> {
    for number in 0..FILES {
        fs::write(here.join(format!("listed-{number}")), content(number))?;
    }
    for entry in fs::read_dir(there)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(number) = name.strip_prefix("listed-") else { continue };
        let (found, wanted) = (entry.metadata()?.len(), content(number.parse()?).len() as u64);
        ensure!(found == wanted, "{name} is listed with {found} bytes, not {wanted}");
    }
    Ok(())
}

/// Freezes the leader that knows the files' delegations before any reader accesses them.
fn under_another_leader(cluster: &Cluster, here: &Path, there: &Path) -> Result<()> {
    for number in 0..FILES {
        fs::write(here.join(format!("kept-{number}")), content(number))?;
    }
    let leader = status::wait_in_sync(LEADER_LIMIT, || cluster.mooseng(&[]))?.leader.context("no leader")?;
    let pid = cluster.pid(&leader)?;
    shell::signal(pid, Signal::STOP);
    let seen = (0..FILES).try_for_each(|number| is_complete(there, &format!("kept-{number}"), number));
    shell::signal(pid, Signal::CONT);
    seen
}

/// Delays write-back for longer than the masters wait for a silent client; this client is alive but cannot save the
/// content yet.
fn while_chunkservers_are_silent(cluster: &Cluster, here: &Path, there: &Path) -> Result<()> {
    let servers = (1..=cluster.chunkservers()).map(|number| cluster.pid(&format!("chunkserver-{number}")));
    let servers = servers.collect::<Result<Vec<_>>>()?;
    let all = |signal| servers.iter().for_each(|pid| shell::signal(*pid, signal));
    all(Signal::STOP);
    let written = fs::write(here.join("silent"), content(3));
    let seen = std::thread::scope(|scope| {
        let reader = scope.spawn(|| is_complete(there, "silent", 3));
        let started = Instant::now();
        let waits = wait::until(LEADER_LIMIT, "the masters' timeout for an unresponsive client", || {
            Ok(reader.is_finished() || started.elapsed() > SILENCE)
        });
        all(Signal::CONT);
        waits.and(reader.join().map_err(|_| anyhow!("the reader panicked"))?)
    });
    written?;
    seen
}

/// Freezes the mount with dirty content while another mount writes.
fn written_by_another(a: &ExtraMount, here: &Path, there: &Path) -> Result<()> {
    fs::write(here.join("contested"), "older")?;
    a.signal(Signal::STOP);
    let seen = fs::read_to_string(there.join("contested"));
    let written = fs::write(there.join("contested"), "newer");
    a.signal(Signal::CONT);
    let seen = seen?;
    ensure!(["older", ""].contains(&&*seen), "{seen:?}");
    written?;
    // A file closed later is saved together with it.
    fs::write(here.join("after"), "later")?;
    ensure!(fs::read_to_string(there.join("after"))? == "later");
    for directory in [here, there] {
        wait::check_interrupt()?;
        let found = fs::read_to_string(directory.join("contested"))?;
        ensure!(found == "newer", "{found:?} overwrote newer data");
    }
    Ok(())
}
