//! A file that a program keeps open and rereads. The next read must show what another mount has synced, also for
//! erasure-coded files.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, OFlags, XattrFlags, fallocate, getxattr, setxattr};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::suite::smoke::CAPABLE;
use crate::{shell, wait};

const LENGTH: usize = 3 << 20;
const BLOCK: usize = 4096;
/// This many consecutive reads count as sequential and increase read-ahead.
const READS: u32 = 50;
const CHANGES: u8 = 10;
const SHOWN_WITHIN: Duration = Duration::from_secs(10);

/// Changes files on one mount that are open on the other.
pub(super) fn polled(cluster: &Cluster, points: [&Path; 2]) -> Result<()> {
    let coded = points[0].join("polled encoded");
    fs::create_dir(&coded)?;
    shell::stdout(&mut cluster.mooseng(&["file", "class", "--set", "EC4+2", &coded.display().to_string()]))?;
    let files = [
        ("polled", OFlags::DIRECT),
        ("polled encoded/file", OFlags::DIRECT),
        ("polled in the cache", OFlags::empty()),
    ];
    for (name, flags) in files {
        let [ours, theirs] = points.map(|point| point.join(name));
        fs::write(&ours, vec![0; LENGTH])?;
        let flags = i32::try_from(flags.bits())?;
        let reader = File::options().read(true).custom_flags(flags).open(&theirs)?;
        let mut seen = vec![0; BLOCK];
        for number in 1..=CHANGES {
            (0..READS).try_for_each(|_| reader.read_exact_at(&mut seen, 1 << 20))?;
            let writer = File::options().write(true).open(&ours)?;
            writer.write_all_at(&[number; BLOCK], 1 << 20)?;
            writer.sync_all()?;
            reader.read_exact_at(&mut seen, 1 << 20)?;
            let is_new = seen.iter().all(|byte| *byte == number);
            ensure!(is_new, "{name}: change {number} is synced, and a read after it shows {}", seen[0]);
            let end = (LENGTH + BLOCK * usize::from(number - 1)) as u64;
            writer.write_all_at(&[number; BLOCK], end)?;
            writer.sync_all()?;
            seen.fill(0);
            reader.read_exact_at(&mut seen, end)?;
            ensure!(seen.iter().all(|byte| *byte == number), "{name}: append {number} shows {}", seen[0]);
        }
    }
    println!("two_mounts: open files: {CHANGES} changes and appends of each file, shown by the next read");
    Ok(())
}

/// Checks that a mount that lost its read leases revalidates its open files and receives invalidations again.
pub(super) fn frozen(writes: &ExtraMount, reads: &ExtraMount) -> Result<()> {
    let [ours, theirs] = [writes, reads].map(|mount| mount.point().join("polled while frozen"));
    fs::write(&ours, [0; BLOCK])?;
    let (writer, reader) = (File::options().write(true).open(ours)?, File::open(theirs)?);
    let write = |byte: u8| writer.write_all_at(&[byte], 0).and_then(|()| writer.sync_all());
    let shows = |byte: u8| -> Result<bool> {
        let mut seen = [0];
        reader.read_exact_at(&mut seen, 0)?;
        Ok(seen == [byte])
    };
    let other = writes.point().join("changed first");
    fs::write(&other, "")?;
    fs::metadata(reads.point().join("changed first"))?;
    ensure!(shows(0)?, "data differs from what was written");
    reads.signal(Signal::STOP);
    // The first change waits until the masters give up on the reader. The reader is not notified of the second.
    let written = fs::remove_file(other).and_then(|()| write(1));
    reads.signal(Signal::CONT);
    written?;
    // Cached pages do not expire, so only a revalidation ends this wait.
    wait::until(crate::stall::limit(SHOWN_WITHIN), "what was written while the reader was frozen", || {
        shows(1)
    })?;
    write(2)?;
    ensure!(shows(2)?, "the next change is not shown at once");
    Ok(())
}

/// A change of the content takes away the capabilities that another mount has given to the open file.
pub(super) fn capabilities(points: [&Path; 2]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("file capabilities need root");
        return Ok(());
    }
    let [ours, theirs] = points.map(|point| point.join("capable"));
    fs::write(&ours, "program")?;
    let writer = File::options().read(true).write(true).open(&ours)?;
    let calls: [(&str, &dyn Fn() -> std::io::Result<()>); 4] = [
        ("write", &|| writer.write_all_at(b"another", 0)),
        ("shortening", &|| writer.set_len(1)),
        ("extension", &|| writer.set_len(99)),
        ("fallocate", &|| Ok(fallocate(&writer, FallocateFlags::empty(), 0, 999)?)),
    ];
    for (name, call) in calls {
        setxattr(&theirs, "security.capability", &CAPABLE, XattrFlags::empty())?;
        call()?;
        let left = getxattr(&theirs, "security.capability", &mut [0; 64]);
        ensure!(left == Err(rustix::io::Errno::NODATA), "capabilities after a {name}: {left:?}");
        // The kernel then remembers that the file has none.
        writer.write_all_at(b"x", 0)?;
        writer.sync_all()?;
    }
    Ok(fs::remove_file(ours)?)
}
