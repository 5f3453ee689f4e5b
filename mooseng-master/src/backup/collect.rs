//! Collects the pages of all cells from their leaders, in the order of an archive.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_protocol::backup::{read_header, read_record};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, TimeNs};

use super::nodes::{Node, Nodes, describe};

/// How long a request is repeated. An election takes less.
const RETRY_MAX: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The receiver of an archive.
pub trait Sink {
    /// Is called before a cell is read.
    fn begin_cell(&mut self, _masters: &[String], _cell: CellId, _backup: &str) {}

    /// Takes the next bytes, which are never empty.
    fn write(&mut self, bytes: Bytes) -> anyhow::Result<()>;

    /// Reports how many objects of a cell were written, and about how many it has.
    fn progress(&mut self, cell: CellId, objects: u64, expected: u64);
}

/// Writes a new archive. Each cell is as of the moment at which its turn begins.
pub fn collect(
    nodes: &impl Nodes,
    masters: &[String],
    now: TimeNs,
    sink: &mut impl Sink,
) -> anyhow::Result<pb::StoredBackup> {
    // The id is the Unix time in seconds, followed by 24 random bits.
    let id = format!("{:010}-{:06x}", now.timespec().0, SystemEntropy.next_u64() >> 40);
    let mut backup = pb::StoredBackup { id, ..Default::default() };
    // The root cell's first reply carries the header, which lists the masters and all cells, the root cell first.
    copy_cell(nodes, masters, CellId::ROOT, &mut backup, sink)?;
    let header = read_header(&mut &backup.header[..], None).context("check the leader's reply")?;
    let masters: Vec<String> = header.masters.into_iter().map(|master| master.address).collect();
    for &cell in &header.cells[1..] {
        copy_cell(nodes, &masters, CellId::from_raw(cell.try_into()?), &mut backup, sink)?;
    }
    Ok(backup)
}

fn copy_cell(
    nodes: &impl Nodes,
    masters: &[String],
    cell: CellId,
    backup: &mut pb::StoredBackup,
    sink: &mut impl Sink,
) -> anyhow::Result<()> {
    sink.begin_cell(masters, cell, &backup.id);
    let mut request = pb::ExportMetadataRequest { id: backup.id.clone(), ..Default::default() };
    let mut masters = masters.to_vec();
    let mut objects = 0;
    let mut expected = 0;
    loop {
        let (master, reply) =
            fetch(nodes, &masters, cell, &request).with_context(|| format!("read {cell}"))?;
        let page: pb::BackupPage =
            read_record(&mut &reply.page[..], None).context("check the leader's reply")?;
        backup.length_bytes += (reply.header.len() + reply.page.len()) as u64;
        if !reply.header.is_empty() {
            backup.header = Bytes::copy_from_slice(&reply.header);
            sink.write(reply.header)?;
        }
        sink.write(reply.page)?;
        objects += reply.objects;
        expected = reply.objects_expected.max(expected);
        sink.progress(cell, objects, expected);
        if page.last {
            return Ok(());
        }
        // The remaining pages come from the view of the store that this master took for the first one. It keeps that
        // view even if it loses the leadership, so ask no other master.
        masters = vec![master];
        request.number += 1;
        request.from = reply.next;
    }
}

/// Takes a snapshot of the cell's tree, which keeps the files that the backup refers to. The masters retain
/// `backups_kept` snapshots of backups.
pub(super) fn keep_files(
    nodes: &impl Nodes,
    masters: &[String],
    cell: CellId,
    backup: &str,
    backups_kept: u32,
) -> anyhow::Result<()> {
    let request = pb::CreateSnapshotRequest {
        path: "/".into(),
        name: format!("backup-{backup}").into(),
        backups_kept,
        ..Default::default()
    };
    let clock = SystemClock::default();
    loop {
        match fetch(nodes, masters, cell, &request)?.1 {
            reply if reply.is_taken => return Ok(()),
            reply if clock.monotonic() > 3 * RETRY_MAX => {
                bail!("session {} has not flushed its files", reply.blocking_session)
            }
            _ => clock.sleep(RETRY_PAUSE),
        }
    }
}

/// Asks the masters in turn, and follows their redirections. Returns the leader's address and its reply.
fn fetch<R: mooseng_protocol::rpc::Rpc>(
    nodes: &impl Nodes,
    masters: &[String],
    cell: CellId,
    request: &R,
) -> anyhow::Result<(String, R::Reply)> {
    let clock = SystemClock::default();
    let mut last_error = String::new();
    let ask = |master: String| (nodes.request(Node::Master(&master, cell), request), master);
    while clock.monotonic() < RETRY_MAX {
        for master in masters {
            let (reply, master) = match ask(master.clone()) {
                (Err(CallError::NotLeader { leader: Some(leader) }), _) => ask(leader),
                other => other,
            };
            match reply {
                Ok(reply) => return Ok((master, reply)),
                Err(error) if error.is_retryable() => last_error = describe(&master, error),
                Err(error) => bail!(describe(&master, error)),
            }
        }
        clock.sleep(RETRY_PAUSE);
    }
    Err(anyhow!("no leader replies ({last_error}): check that a majority of its masters is running"))
}
