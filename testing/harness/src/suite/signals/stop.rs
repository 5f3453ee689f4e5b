//! Sends `SIGTERM` to a mount in use: it must detach, save accepted data, and report the result in its exit code.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::{HANG, Outage, Unsynced};
use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::suite::syscall::spawn_with_own_descriptors;
use crate::{mounts, wait};

const RECORD: [u8; 100] = [b'x'; 100];

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    under_a_writer(cluster)?;
    for (name, settings) in [("stop", ""), ("stop-exclusive", EXCLUSIVE)] {
        let mut mount = ExtraMount::start(cluster, name, settings)?;
        let _unsynced = Unsynced::write(&mount.point().join(name))?;
        let outage = Outage::begin(cluster, "chunkserver");
        terminate(&mount)?;
        wait::sleep(Duration::from_secs(2))?;
        drop(outage);
        let status = mount.wait()?;
        ensure!(status.success(), "{name}: after an outage: {status}");
        Unsynced::verify(cluster, name)?;
    }
    gives_up(cluster)?;
    println!("signals: SIGTERM detaches a busy mount, waits for the servers, and reports unsaved data");
    Ok(())
}

fn terminate(mount: &ExtraMount) -> Result<()> {
    mount.signal(Signal::TERM);
    wait::until(HANG, "a busy mount to be detached", || Ok(!mounts::is_mounted(mount.point())))
}

/// Every write either fails or is in the file.
fn under_a_writer(cluster: &Cluster) -> Result<()> {
    let mut mount = ExtraMount::start(cluster, "stop-writer", "")?;
    let (path, (report, reports)) = (mount.point().join("log"), sync_channel(2));
    spawn_with_own_descriptors(move || {
        let mut accepted = 0;
        let failed = File::create(path).and_then(|mut file| {
            // Bounded at 1 GB.
            while accepted < 10_000_000 {
                file.write_all(&RECORD)?;
                accepted += 1;
                if accepted == 1000 {
                    report.send((accepted, None)).ok();
                }
            }
            Ok(())
        });
        report.send((accepted, failed.err().map(|error| error.kind()))).ok();
    });
    reports.recv_timeout(HANG)?;
    terminate(&mount)?;
    let (accepted, error) = reports.recv_timeout(HANG)?;
    ensure!(error == Some(ErrorKind::ReadOnlyFilesystem), "the writer ended with {error:?}");
    let status = mount.wait()?;
    ensure!(status.success(), "under a writer: {status}");
    let log = fs::read(cluster.mount_point().join("log"))?;
    ensure!(
        log == RECORD.repeat(accepted),
        "{accepted} records were accepted, {} bytes are stored",
        log.len()
    );
    Ok(())
}

/// In an outage, a second signal ends a mount with dirty data, and a clean mount needs none.
fn gives_up(cluster: &Cluster) -> Result<()> {
    let mut clean = ExtraMount::start(cluster, "stop-clean", "")?;
    let mut dirty = ExtraMount::start(cluster, "stop-dirty", "")?;
    let _unsynced = Unsynced::write(&dirty.point().join("stop-dirty"))?;
    let _outage = (Outage::begin(cluster, "chunkserver"), Outage::begin(cluster, "master"));
    terminate(&clean)?;
    terminate(&dirty)?;
    wait::sleep(Duration::from_millis(1500))?;
    dirty.signal(Signal::TERM);
    let (clean, dirty) = (clean.wait()?, dirty.wait()?);
    ensure!(clean.success(), "a mount without dirty data: {clean}");
    let message = cluster.last_line("stop-dirty");
    ensure!(dirty.code() == Some(1), "a mount with dirty data: {dirty}: {message}");
    Ok(())
}
