//! `mooseng sync --remote`: waits until other regions have what a sync has made durable.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use crate::Target;
use crate::admin::{self, Cells, Masters};
use crate::output::{self, Progress};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Syncs the mount, waits for every replica of the cells at or below `path`, and returns the mount point.
pub(super) fn sync(target: &Target, path: &Path, timeout: Option<Duration>) -> anyhow::Result<PathBuf> {
    let masters = admin::masters(target)?;
    let path = path.to_owned();
    let step = Arc::new(Mutex::new(String::new()));
    let (sender, outcome) = sync_channel(1);
    let shared = Arc::clone(&step);
    // The timeout also covers system calls on a stalled mount.
    std::thread::Builder::new().name("sync".into()).spawn(move || {
        let progress = Progress::new("syncing", "");
        let synced = sync_and_wait(&masters, &path, |text| {
            progress.set_label(text);
            text.clone_into(&mut shared.lock());
        });
        drop(progress);
        drop(sender.send(synced));
    })?;
    match outcome.recv_timeout(timeout.unwrap_or(Duration::MAX)) {
        Ok(synced) => synced,
        Err(RecvTimeoutError::Timeout) => {
            let step = step.lock();
            bail!(
                "timed out while {step}; replication continues: see `mooseng mirror status` or `mooseng cell list`"
            )
        }
        Err(error) => Err(error.into()),
    }
}

fn sync_and_wait(masters: &Masters, path: &Path, announce: impl Fn(&str)) -> anyhow::Result<PathBuf> {
    announce("syncing the mount");
    let mount_point = mooseng_client::sync_mount(path)?;
    announce("reading the cell map");
    let cells = Cells::of(masters)?;
    // The first request to a cell starts a round of replication there, and later ones name that round by its token.
    // Each pass asks every cell, so the rounds run in parallel.
    let mut waits: Vec<_> =
        sources(&cells, path)?.into_iter().map(|cell| (cell, pb::AwaitRoundRequest::default())).collect();
    let mut has_warned = false;
    loop {
        let mut left = Vec::new();
        let mut regions = Vec::new();
        let mut problems = Vec::new();
        for (cell, request) in waits {
            let source = cells.masters(cell);
            let reply = admin::call_leader(&source, &request)?;
            ensure!(
                !reply.reached.is_empty() || !reply.pending.is_empty(),
                "{} is no longer replicated, or no longer the primary: see `mooseng mirror status`",
                source.cell_name()
            );
            if !reply.done {
                let pending = cells.map.cells.iter().filter(|cell| reply.pending.contains(&cell.cell));
                regions.extend(pending.map(|cell| output::name(&cell.region)));
                problems.extend(
                    reply.problems.iter().map(|problem| format!(" ({})", output::printable(problem))),
                );
                left.push((cell, pb::AwaitRoundRequest { token: reply.token, ..request }));
            }
        }
        if left.is_empty() {
            return Ok(mount_point);
        }
        regions.sort();
        regions.dedup();
        let step = format!("waiting for {}{}", regions.join(", "), problems.concat());
        // A problem may last until an operator acts, and a script shows no progress line, so a note is printed once.
        if !problems.is_empty() && !has_warned {
            has_warned = true;
            output::note(&format!("{step}: see `mooseng health`"));
        }
        announce(&step);
        waits = left;
        SystemClock::default().sleep(POLL_INTERVAL);
    }
}

/// Returns the cells that hold the mount's changes at or below `path`, and that other cells replicate.
fn sources(cells: &Cells, path: &Path) -> anyhow::Result<Vec<CellId>> {
    let is_replicated = |junction: &&pb::Junction| {
        cells.map.cells.iter().filter(|cell| cell.junction == junction.id).count() > 1
    };
    let own = cell_of(path)?;
    let mut found = Vec::new();
    if let Some(junction) = cells.junction(own) {
        if is_replicated(&junction) {
            found.push(source(junction, || Ok(own))?);
        }
    } else {
        // The path is in the root cell, so every junction below it counts.
        let above = admin::from_root(cells, path)?;
        for junction in cells.map.junctions.iter().filter(is_replicated) {
            if let Ok(below) = as_path(&junction.path).strip_prefix(as_path(&above)) {
                found.push(source(junction, || cell_of(&path.join(below)))?);
            }
        }
    }
    ensure!(
        !found.is_empty(),
        "the data is durable, but no cell at or below this path is in another region: add a mirror with `mooseng mirror add DIR --region REGION`"
    );
    Ok(found)
}

/// Returns a junction's primary. A shared directory has none (`primary` is 0), so the cell that the mount uses counts.
fn source(
    junction: &pb::Junction,
    mounted: impl FnOnce() -> anyhow::Result<CellId>,
) -> anyhow::Result<CellId> {
    if junction.primary == 0 { mounted() } else { Ok(CellId::from_raw(junction.primary.try_into()?)) }
}

fn cell_of(path: &Path) -> anyhow::Result<CellId> {
    Ok(InodeId::from_raw(path.metadata().with_context(|| output::path(path))?.ino()).cell())
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(bytes))
}
