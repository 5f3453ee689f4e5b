//! Uses a file and a symbolic link that another mount keeps replacing, while `strace` delays some FUSE requests as a busy
//! machine would. The masters can then reap the object between the lookup and the next request.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::XattrFlags;
use rustix::process::Signal;

use super::replaced::replace;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

const NAME: &str = "stalled";
const LINK: &str = "stalled-link";
const DURATION: Duration = Duration::from_secs(4);
/// Delays every third request of each thread by 150 ms, which is longer than the masters take to reap a file.
const DELAYS: [&str; 5] = [
    "--follow-forks",
    "--output=/dev/null",
    "--trace-path=/dev/fuse",
    "--trace=read",
    "--inject=read:delay_exit=150000:when=1+3",
];

pub(super) fn stalled_calls(
    cluster: &Cluster,
    [writes, reads]: [&ExtraMount; 2],
    reader: &str,
) -> Result<()> {
    if !rustix::process::geteuid().is_root() || !shell::has_program("strace") {
        crate::skip::note("stalled calls need root and strace");
        return Ok(());
    }
    replace_both(writes.point(), 0)?;
    let mut strace = Command::new("strace");
    strace.args(DELAYS).arg(format!("--attach={}", cluster.pid(reader)?)).stderr(Stdio::null());
    let mut strace = strace.spawn().context("start strace")?;
    let is_over = AtomicBool::new(false);
    let (succeeded, replaced) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut numbers = (1..u32::MAX).take_while(|_| !is_over.load(Ordering::SeqCst));
            numbers.try_for_each(|number| replace_both(writes.point(), number))
        });
        let succeeded = call_repeatedly(reads.point());
        is_over.store(true, Ordering::SeqCst);
        (succeeded, writer.join())
    });
    let is_attached = strace.try_wait()?.is_none();
    if is_attached {
        shell::signal(strace.id(), Signal::INT);
        strace.wait()?;
    }
    replaced.ok().context("the writer panicked")??;
    let succeeded = succeeded?;
    match is_attached {
        true => println!("two_mounts: stalled calls: {succeeded} succeeded, and none missed the file"),
        false => crate::skip::note("strace cannot attach to the mount"),
    }
    Ok(())
}

fn replace_both(directory: &Path, number: u32) -> Result<()> {
    replace(directory, NAME, number)?;
    let next = directory.join("next-link");
    symlink(NAME, &next)?;
    Ok(fs::rename(&next, directory.join(LINK))?)
}

/// Makes each call for [`DURATION`], and until it has succeeded once. Returns the number of successes.
fn call_repeatedly(directory: &Path) -> Result<u32> {
    let (file, link) = (&directory.join(NAME), &directory.join(LINK));
    let calls: [(&str, &dyn Fn() -> io::Result<()>); 6] = [
        ("open", &|| fs::read(file).map(drop)),
        ("open through a link", &|| fs::read(link).map(drop)),
        ("readlink", &|| fs::read_link(link).map(drop)),
        ("chmod", &|| fs::set_permissions(file, Permissions::from_mode(0o600))),
        ("setxattr", &|| Ok(rustix::fs::setxattr(file, "user.a", b"1", XattrFlags::empty())?)),
        ("listxattr", &|| Ok(rustix::fs::listxattr(file, &mut [0; 256]).map(drop)?)),
    ];
    let mut total = 0;
    for (name, call) in calls {
        let (start, before) = (Instant::now(), total);
        while start.elapsed() < DURATION || total == before {
            wait::check_interrupt()?;
            ensure!(start.elapsed() < 10 * DURATION, "every {name} failed with ESTALE");
            match call() {
                Ok(()) => total += 1,
                // The documented result of a stall of more than a second.
                Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {}
                Err(error) => bail!("{name} of a file that is being replaced: {error}"),
            }
        }
    }
    Ok(total)
}
