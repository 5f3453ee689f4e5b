//! Stops a mount for longer than its session's timeout, with and without conflicting changes of another mount.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::program::Program;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

/// Longer than the session timeout.
const PAUSE: Duration = Duration::from_secs(13);
const LIMIT: Duration = Duration::from_secs(60);
/// The last changes have to be still on the client when it stops.
const LONGEST_DELAYS: &str = "name_delay_ms = 500\nclose_delay_ms = 500";

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let paused = ExtraMount::start(cluster, "mount-paused", LONGEST_DELAYS)?;
    let (a, b) = (paused.point(), cluster.mount_point());
    steady_log(a, b)?;
    small_and_large_writer(a, b)?;
    paused.stop()?;
    let paused =
        ExtraMount::start(cluster, "mount-lapsed", &format!("{LONGEST_DELAYS}\ndirty_expire_ms = 60000"))?;
    long_pause(&paused, b)?;
    paused.stop()?;
    // After a loss, a mount writes everything back at each close for a while.
    let paused = ExtraMount::start(cluster, "mount-frozen", LONGEST_DELAYS)?;
    rejected_create(&paused, b)?;
    let health = shell::finish(&mut cluster.mooseng(&["health"]), LIMIT)?.stdout;
    ensure!(health.contains("LOST_AND_FOUND"), "health printed: {health}");
    fs::remove_dir_all(b.join("lost+found"))?;
    paused.stop()
}

/// A file that is written without a pause or a sync becomes visible to other mounts.
fn steady_log(a: &Path, b: &Path) -> Result<()> {
    let script = "(while :; do printf '%5000s' ''; sleep 0.2; done) | cat > log";
    let _writer = Program::start(a, script)?;
    let size = || fs::metadata(b.join("log")).map_or(0, |meta| meta.len());
    wait::until(LIMIT, "the log to be committed", || Ok(size() > 0))?;
    let first = size();
    wait::until(LIMIT, "the log to be committed again", || Ok(size() > first))
}

/// One mount has a few dirty bytes while another holds the lease of the chunk.
fn small_and_large_writer(a: &Path, b: &Path) -> Result<()> {
    let mut small = Program::start(a, "exec 3> both; printf 0123456789 >&3; echo ready; read go; sync both")?;
    small.line()?;
    let large = File::options().write(true).open(b.join("both"))?;
    large.write_all_at(&vec![7; 2 << 20], 100)?;
    wait::sleep(Duration::from_millis(300))?;
    small.send("go")?;
    ensure!(small.finish()?, "the small write failed");
    drop(large);
    ensure!(fs::read(b.join("both"))?.starts_with(b"0123456789"), "the small write is gone");
    Ok(())
}

fn long_pause(paused: &ExtraMount, b: &Path) -> Result<()> {
    let start = |before: &str, after: &str| {
        let mut program = Program::start(paused.point(), &format!("{before}; echo ready; read go; {after}"))?;
        program.line().map(|_| program)
    };
    // A redirection in the shell would close a descriptor, which commits the data before the pause.
    let writer = |name: &str, content: &str, outcome: &str| {
        let feed = format!("{{ printf {content}; echo ready >&3; read go; }}");
        let script = format!("exec 3>&1; {outcome} {feed} | dd of={name} bs=64k conv=fsync 2>/dev/null");
        let mut program = Program::start(paused.point(), &script)?;
        program.line().map(|_| program)
    };
    let mut programs = [
        start(
            "printf '%9000s' '' > gone; sync gone; exec 4< gone; rm gone; sync .",
            "test $(wc -c <&4) = 9000",
        )?,
        writer("alone", "'%2000000s' ''", "")?,
        writer("contested", "'%2000000s' ''", "!")?,
        writer("tiny", "stale", "!")?,
    ];
    for (name, size) in [("alone", 2_000_000), ("contested", 2_000_000), ("tiny", 5)] {
        let is_written = || fs::metadata(paused.point().join(name)).is_ok_and(|meta| meta.len() == size);
        wait::until(LIMIT, "dd to pass on its input", || Ok(is_written()))?;
    }
    paused.signal(Signal::STOP);
    let overwritten = wait::sleep(PAUSE).and_then(|()| {
        ["contested", "tiny"].into_iter().try_for_each(|name| {
            let mut file = File::create(b.join(name))?;
            file.write_all(b"newer")?;
            Ok(file.sync_all()?)
        })
    });
    paused.signal(Signal::CONT);
    overwritten?;
    programs.iter_mut().try_for_each(|program| program.send("go"))?;
    for (number, program) in programs.into_iter().enumerate() {
        ensure!(program.finish()?, "program {number} got the wrong result after the pause");
    }
    ensure!(fs::read(b.join("alone"))? == vec![b' '; 2_000_000], "an uncontested file lost data");
    for (mount, name) in
        [b, paused.point()].into_iter().flat_map(|mount| [(mount, "contested"), (mount, "tiny")])
    {
        ensure!(fs::read(mount.join(name))? == b"newer", "stale data overwrote {name}");
    }
    await_in_lost_and_found(b, b"stale")
}

/// Another mount takes the name that the paused one has just created under a delegation.
fn rejected_create(paused: &ExtraMount, b: &Path) -> Result<()> {
    // A directory that the other mount has used is not delegated for a while, and write-back may win the race against the stop.
    for attempt in 0..10 {
        let name = format!("delegated{attempt}");
        let script = format!(
            "mkdir {name}; cd {name}; : > first; sync .; echo ready; read go; exec 3> file; printf mine >&3; echo ready; read go; sync file ."
        );
        let mut program = Program::start(paused.point(), &format!("{{ {script}; }} 2>/dev/null"))?;
        program.line()?;
        wait::sleep(Duration::from_millis(300))?;
        program.send("go")?;
        program.line()?;
        paused.signal(Signal::STOP);
        let taken =
            File::create_new(b.join(&name).join("file")).and_then(|mut file| file.write_all(b"theirs"));
        paused.signal(Signal::CONT);
        program.send("go")?;
        let is_synced = program.finish()?;
        if taken.is_ok() {
            ensure!(!is_synced, "fsync succeeded although the create was rejected");
            ensure!(
                fs::read(paused.point().join(name).join("file"))? == b"theirs",
                "the other file was replaced"
            );
            return await_in_lost_and_found(b, b"mine");
        }
    }
    anyhow::bail!("no create was delegated")
}

fn await_in_lost_and_found(mount: &Path, content: &[u8]) -> Result<()> {
    wait::until(LIMIT, "the content to appear in lost+found", || {
        let mut entries = fs::read_dir(mount.join("lost+found")).into_iter().flatten().flatten();
        Ok(entries.any(|entry| fs::read(entry.path()).is_ok_and(|found| found == content)))
    })
}
