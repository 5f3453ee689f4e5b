//! A removed name is gone on the other mount, even while a program there holds the directory's lock, so that the kernel
//! cannot invalidate the dentry. That program is an `unlink` whose reply waits for a frozen third mount.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::wait;

/// Outlasts the period in which a directory gets no read lease after a recall.
const CONTENTION: Duration = Duration::from_millis(1200);
/// The time for the `unlink` to take the lock. If it is late, the case passes without a stale dentry.
const HEAD_START: Duration = Duration::from_millis(30);

/// What is removed, as the observing mount knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Object {
    ClosedFile,
    OpenFile,
}

pub(super) fn removed(cluster: &Cluster, points: [&Path; 2]) -> Result<()> {
    let frozen = ExtraMount::start(cluster, "mount-frozen", "")?;
    for object in [Object::ClosedFile, Object::OpenFile] {
        let checked = check(points, &frozen, object);
        frozen.signal(Signal::CONT);
        checked.with_context(|| format!("{object:?}"))?;
    }
    frozen.stop()
}

fn check(points: [&Path; 2], frozen: &ExtraMount, object: Object) -> Result<()> {
    let [ours, theirs] = points.map(|point| point.join(format!("removed-{object:?}")));
    let (target, seen, link) = (ours.join("target"), theirs.join("target"), format!("link-{object:?}"));
    fs::create_dir(&ours)?;
    fs::write(&target, "")?;
    // Through this link, the third mount leases the file without the directory.
    fs::write(points[0].join(&link), "")?;
    fs::hard_link(points[0].join(&link), ours.join("slow"))?;
    for _ in 0..2 {
        wait::sleep(CONTENTION)?;
        for path in [&frozen.point().join(&link), &seen, &theirs.join("slow")] {
            fs::metadata(path)?;
        }
    }
    let file = File::options().read(true).write(object == Object::ClosedFile).open(&seen)?;
    let file = (object == Object::OpenFile).then_some(file);
    frozen.signal(Signal::STOP);
    std::thread::scope(|scope| -> Result<()> {
        let slow = scope.spawn(|| fs::remove_file(theirs.join("slow")));
        wait::sleep(HEAD_START)?;
        fs::remove_file(&target)?;
        if let Some(file) = &file {
            ensure!(file.metadata().context("fstat")?.nlink() == 0, "the open file still has a link");
        }
        // The mount cannot tell `stat` of an open file from `fstat`.
        let found = match object {
            Object::ClosedFile => fs::metadata(&seen),
            Object::OpenFile => File::open(&seen).and_then(|opened| opened.metadata()),
        };
        let links = found.map(|found| found.nlink()).map_err(|error| error.kind());
        ensure!(links == Err(ErrorKind::NotFound), "links of the removed name: {links:?}");
        slow.join().map_err(|_| anyhow!("a thread panicked"))?.context("unlink")
    })
}
