//! What a mount of each consistency level sees in a region without the leader, connected and isolated.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::regions::{Fault, Proxied, Stretched};
use crate::wait;

const STALENESS: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(60);
/// A call that has not returned after this time is waiting for the link.
const BLOCKED: Duration = Duration::from_secs(3);
const OLD: u32 = 0o644;
const NEW: u32 = 0o600;

pub(super) fn run(cluster: &mut Proxied) -> Result<()> {
    cluster.lead_from("east")?;
    let home = cluster.mount_point("east").join("levels");
    fs::create_dir(&home)?;
    for name in ["changed", "cached", "unread"] {
        File::create(home.join(name))?;
        set_mode(&home.join(name), OLD)?;
    }
    let mount = |level: &str| {
        let settings = format!("consistency = {level:?}\nmax_staleness_ms = {}", STALENESS.as_millis());
        cluster.mount("west", level, &settings)
    };
    let mounts = [mount("session")?, mount("bounded")?, mount("eventual")?];
    let [session, bounded, eventual] = mounts.each_ref().map(|mount| mount.point().join("levels"));
    let strong = cluster.mount_point("west").join("levels");
    connected(&home, [&strong, &session, &bounded, &eventual])?;

    ensure!([mode(&strong.join("cached"))?, mode(&bounded.join("cached"))?] == [OLD; 2]);
    cluster.begin(Fault::Isolate("west"))?;
    for (level, directory) in [("session", &session), ("eventual", &eventual)] {
        // The region stays isolated, so a mount that needs the leader never answers.
        let answer = finish(start_stat(directory.join("unread")));
        ensure!(answer.with_context(|| format!("an isolated {level} mount must answer"))? == OLD);
    }
    set_mode(&home.join("cached"), NEW)?;
    let waiting_strong = start_stat(strong.join("cached"));
    wait::sleep(STALENESS)?;
    let waiting = [("strong", waiting_strong), ("bounded", start_stat(bounded.join("cached")))];
    wait::sleep(BLOCKED)?;
    let answered: Vec<_> =
        waiting.iter().filter(|(_, stat)| stat.is_finished()).map(|(level, _)| *level).collect();
    cluster.end(Fault::Isolate("west"))?;
    for (level, stat) in waiting {
        let found = finish(stat).with_context(|| format!("the isolated {level} mount"))?;
        ensure!(found == NEW, "the isolated {level} mount returned a stale mode");
    }
    ensure!(answered.is_empty(), "{answered:?} answered in an isolated region");
    cluster.wait_protected()?;
    mounts.into_iter().try_for_each(|mount| mount.stop())?;
    println!(
        "regions: each level keeps its promise; isolated, strong and bounded wait, session and eventual answer"
    );
    Ok(())
}

fn connected(home: &Path, directories: [&Path; 4]) -> Result<()> {
    let [strong, session, bounded, eventual] = directories;
    for directory in directories {
        wait::until(LIMIT, "a new file to be visible", || {
            Ok(mode(&directory.join("changed")).ok() == Some(OLD))
        })?;
    }
    set_mode(&home.join("changed"), NEW)?;
    ensure!(mode(&strong.join("changed"))? == NEW, "a strong mount returned a stale mode");
    wait::sleep(STALENESS)?;
    ensure!(mode(&bounded.join("changed"))? == NEW, "a bounded mount exceeded its staleness");
    for directory in [session, eventual] {
        wait::until(LIMIT, "a change to be visible", || Ok(mode(&directory.join("changed"))? == NEW))?;
    }
    for (name, directory) in [("by-session", session), ("by-bounded", bounded)] {
        fs::write(directory.join(name), name)?;
        set_mode(&directory.join(name), NEW)?;
        let is_listed =
            fs::read_dir(directory)?.any(|entry| entry.is_ok_and(|entry| entry.file_name() == name));
        ensure!(is_listed && mode(&directory.join(name))? == NEW, "{name}: the mount misses its own change");
        ensure!(
            fs::read(home.join(name))? == name.as_bytes(),
            "{name}: the content differs in another region"
        );
    }
    Ok(())
}

/// Changes a mode, and waits until the masters have the change.
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    File::open(path)?.sync_all()
}

fn mode(path: &Path) -> io::Result<u32> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o777)
}

fn start_stat(path: PathBuf) -> JoinHandle<io::Result<u32>> {
    thread::spawn(move || mode(&path))
}

fn finish(stat: JoinHandle<io::Result<u32>>) -> Result<u32> {
    wait::until(LIMIT, "a stat", || Ok(stat.is_finished()))?;
    Ok(stat.join().map_err(|_| anyhow!("a stat panicked"))??)
}
