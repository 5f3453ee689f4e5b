//! Opens a file that another mount keeps replacing, while `strace` delays some FUSE requests as a busy machine would. The
//! masters can then reap the file between the lookup and the open.

use std::fs;
use std::io::ErrorKind;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;

use super::replaced::replace;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

const NAME: &str = "stalled";
const DURATION: Duration = Duration::from_secs(10);
/// Delays every third request of each thread by 150 ms, which is longer than the masters take to reap a file.
const DELAYS: [&str; 5] = [
    "--follow-forks",
    "--output=/dev/null",
    "--trace-path=/dev/fuse",
    "--trace=read",
    "--inject=read:delay_exit=150000:when=1+3",
];

pub(super) fn stalled_opens(
    cluster: &Cluster,
    [writes, reads]: [&ExtraMount; 2],
    reader: &str,
) -> Result<()> {
    if !rustix::process::geteuid().is_root() || !shell::has_program("strace") {
        println!("two_mounts: skipping stalled opens: they need root and strace");
        return Ok(());
    }
    replace(writes.point(), NAME, 0)?;
    let mut strace = Command::new("strace");
    strace.args(DELAYS).arg(format!("--attach={}", cluster.pid(reader)?)).stderr(Stdio::null());
    let mut strace = strace.spawn().context("start strace")?;
    let is_over = AtomicBool::new(false);
    let (opened, replaced) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut numbers = (1..u32::MAX).take_while(|_| !is_over.load(Ordering::SeqCst));
            numbers.try_for_each(|number| replace(writes.point(), NAME, number))
        });
        let opened = open_repeatedly(reads);
        is_over.store(true, Ordering::SeqCst);
        (opened, writer.join())
    });
    let is_attached = strace.try_wait()?.is_none();
    if is_attached {
        shell::signal(strace.id(), Signal::INT);
        strace.wait()?;
    }
    replaced.ok().context("the writer panicked")??;
    let opened = opened?;
    match is_attached {
        true => println!("two_mounts: stalled opens: {opened} succeeded, and none missed the file"),
        false => println!("two_mounts: skipping stalled opens: strace cannot attach to the mount"),
    }
    Ok(())
}

/// Returns the number of successful opens.
fn open_repeatedly(mount: &ExtraMount) -> Result<u32> {
    let (start, mut opened) = (Instant::now(), 0);
    while start.elapsed() < DURATION {
        wait::check_interrupt()?;
        match fs::read(mount.point().join(NAME)) {
            Ok(_) => opened += 1,
            // The documented result of a stall of more than a second.
            Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {}
            Err(error) => bail!("open a file that is being replaced: {error}"),
        }
    }
    ensure!(opened > 0, "every open failed with ESTALE");
    Ok(opened)
}
