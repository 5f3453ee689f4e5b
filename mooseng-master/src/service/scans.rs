//! Full metadata scans: fsck, path lookup by inode, and trash listing. The runtime scans a view of the store on a
//! separate thread while the event loop continues.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use super::outbox::Outbox;
use super::scan::{Scan, ScanOutput};
use crate::conn::ConnId;
use crate::group::Group;

/// The maximum number of requests that wait for a scan to start.
const WAITING_MAX: usize = 16;

/// The requests that wait for a scan. All cells of a master share one scan at a time.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    waiting: Vec<Waiting>,
    /// The recipients of the running scan's result; empty if none is running.
    running: Vec<Requester>,
    /// The kind of the running scan and the rows that it will read, if they can be estimated.
    expected: Option<(&'static str, u64)>,
    /// The cell of the running scan.
    cell: Option<CellId>,
    /// The rows that the running scan has read. Its thread updates this.
    rows: Arc<AtomicU64>,
}

/// The recipient of a scan's result.
#[derive(Debug)]
pub(super) struct Requester {
    pub(super) conn: ConnId,
    pub(super) header: Header,
    /// The parts of the trash that it wants; empty for all.
    pub(super) paths: Vec<Bytes>,
}

#[derive(Debug)]
struct Waiting {
    cell: CellId,
    requester: Requester,
    /// The last entry applied when the request arrived. The store must contain it.
    index: u64,
    scan: Scan,
}

impl Scans {
    /// Queues a scan of the current or a later state. The reply is sent when the scan finishes.
    pub(super) fn request(
        &mut self,
        group: &mut Group,
        now: Duration,
        requester: Requester,
        scan: Scan,
        out: &mut Outbox,
    ) -> Result<(), CallError> {
        group.must_serve_reads(now)?;
        if self.waiting.len() >= WAITING_MAX {
            return Err(CallError::Unavailable {
                message: "too many requests are waiting for a metadata scan".into(),
            });
        }
        self.waiting.push(Waiting {
            cell: group.cell(),
            requester,
            index: group.state().applied_index(),
            scan,
        });
        self.begin(group, now, out);
        Ok(())
    }

    /// Returns the cells of the waiting requests, the oldest first.
    pub(super) fn waiting_cells(&self) -> Vec<CellId> {
        self.waiting.iter().map(|waiting| waiting.cell).collect()
    }

    /// Starts a group's oldest requested scan, unless one is running or the store lacks entries that must be scanned.
    pub(super) fn begin(&mut self, group: &mut Group, now: Duration, out: &mut Outbox) {
        let cell = group.cell();
        let own = || self.waiting.iter().filter(|waiting| waiting.cell == cell);
        let Some(index) = own().map(|waiting| waiting.index).max() else { return };
        if !self.running.is_empty() {
            return;
        }
        // The scan reads the store, which lacks the entries that are applied only in memory. A later call starts it.
        if group.storage().durable_index() < index {
            return group.flush(now);
        }
        let Some(scan) = own().next().map(|first| first.scan.clone()) else { return };
        // Identical requests share one scan.
        let served = self.waiting.extract_if(.., |waiting| waiting.cell == cell && waiting.scan == scan);
        self.running = served.map(|waiting| waiting.requester).collect();
        let totals = group.state().totals();
        self.expected = match scan {
            // The check reads each inode twice, and its entry.
            Scan::Check => Some(("check", 3 * totals.inodes + totals.chunks)),
            Scan::Names(_) => Some(("names", totals.inodes)),
            Scan::Trash(_) => None,
        };
        self.cell = Some(cell);
        self.rows = Arc::default();
        out.scan(Arc::clone(group.state().store()), scan, Arc::clone(&self.rows), cell);
    }

    /// Returns the progress of the running scan, if it is of this cell.
    pub(super) fn progress(&self, cell: CellId) -> Option<pb::ScanProgress> {
        if self.running.is_empty() || self.cell != Some(cell) {
            return None;
        }
        let (kind, rows_expected) = self.expected?;
        Some(pb::ScanProgress { kind: kind.into(), rows: self.rows.load(Ordering::Relaxed), rows_expected })
    }

    /// Replies with the result of a scan, or its failure. A check also names the `damage` of its cell's stores.
    pub(super) fn done(
        &mut self,
        found: Result<ScanOutput, CallError>,
        damage: impl Fn(CellId) -> Option<Vec<String>>,
        out: &mut Outbox,
    ) {
        let damage = self.cell.and_then(damage).unwrap_or_default();
        for Requester { conn, header, paths } in std::mem::take(&mut self.running) {
            let reply = found.as_ref().map(|found| found.reply(&damage, &paths));
            out.reply(conn, header, reply.as_deref().map_err(|error| *error));
        }
    }

    /// Refuses a cell's waiting requests when this master loses leadership, so that they go to the next leader.
    pub(super) fn refuse_waiting(&mut self, cell: CellId, error: &CallError, out: &mut Outbox) {
        for waiting in self.waiting.extract_if(.., |waiting| waiting.cell == cell) {
            out.reply(waiting.requester.conn, waiting.requester.header, Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::rpc::Rpc;

    use super::*;
    use crate::core::Effect::Desk as ForService;
    use crate::core::testing::{core, framed, principal};
    use crate::core::{Effect, MasterCore, Now};
    use crate::group::testing::{NOW, config};
    use crate::raft::Recovered;
    use crate::service::scan::{NAMED_MAX, PATHS_BYTES, named};
    use crate::{group, service};
    use mooseng_meta::Names;
    use mooseng_types::InodeId;

    /// Ends a turn and performs all effects except flushes and checks, which the test controls.
    fn end_turn(core: &mut MasterCore, now: Now) -> Vec<Effect> {
        core.tick(now);
        core.end_turn(now);
        let mut left = Vec::new();
        for effect in core.take_effects() {
            match effect {
                Effect::Group(_, group::Effect::Persist(batch)) => core.persisted(CellId::ROOT, batch.number),
                ForService(service::Effect::Frame(..) | service::Effect::Scan(..))
                | Effect::Group(_, group::Effect::Flush(..)) => left.push(effect),
                _ => {}
            }
        }
        left
    }

    fn flush(core: &mut MasterCore, now: Now, effect: &Effect) {
        let Effect::Group(_, group::Effect::Flush(store, batch)) = effect else {
            panic!("{effect:?} is no flush")
        };
        store.write(batch);
        core.flushed(now, CellId::ROOT);
    }

    /// Returns the serving leader of a single-master group.
    fn serving() -> (MasterCore, Now) {
        let mut core = core(config(1), Recovered::default());
        let mut now = NOW;
        while core.groups.root().must_serve_reads(now.mono).is_err() {
            now.mono += MasterCore::next_tick();
            for effect in end_turn(&mut core, now) {
                flush(&mut core, now, &effect);
            }
            assert!(now.mono < Duration::from_secs(60), "it does not serve");
        }
        (core, now)
    }

    fn request<R: Rpc>(core: &mut MasterCore, now: Now, conn: u64, request: &R) -> Vec<Effect> {
        let header = Header { kind: R::KIND, request: 1, ..Header::default() };
        core.request(now, &principal(R::SENDERS[0]), framed(conn), header, request.encode_to_vec().into());
        end_turn(core, now)
    }

    #[test]
    fn check_waits_for_flush_and_running_scan() {
        let (mut core, now) = serving();
        request(
            &mut core,
            now,
            1,
            &pb::OpenSessionRequest { client_id: vec![1; 16].into(), ..Default::default() },
        );
        end_turn(&mut core, now);
        let effects = request(&mut core, now, 1, &pb::CheckRequest {});
        let [needed] = &effects[..] else { panic!("{effects:?}") };
        flush(&mut core, now, needed);
        let begun = end_turn(&mut core, now);
        let [ForService(service::Effect::Scan(store, scan, ..))] = &begun[..] else { panic!("{begun:?}") };
        assert_eq!(request(&mut core, now, 2, &pb::CheckRequest {}).len(), 0);
        core.scanned(now, Ok(scan.read(store.view().into(), CellId::ROOT).unwrap()));
        let after = end_turn(&mut core, now);
        assert!(
            matches!(
                after[..],
                [
                    ForService(service::Effect::Frame(ConnId::Framed(1), _)),
                    ForService(service::Effect::Scan(..))
                ]
            ),
            "{after:?}"
        );
        core.scanned(now, Err(CallError::Unavailable { message: "no thread".into() }));
        let after = end_turn(&mut core, now);
        assert!(matches!(after[..], [ForService(service::Effect::Frame(ConnId::Framed(2), _))]), "{after:?}");
    }

    #[test]
    fn name_scan_reply_is_bounded() {
        let (mut core, now) = serving();
        let names = |inode| pb::FindNamesRequest { inodes: vec![inode] };
        let effects = request(&mut core, now, 1, &names(1));
        let [needed] = &effects[..] else { panic!("{effects:?}") };
        flush(&mut core, now, needed);
        let begun = end_turn(&mut core, now);
        let [ForService(service::Effect::Scan(store, scan, ..))] = &begun[..] else { panic!("{begun:?}") };
        assert!(request(&mut core, now, 2, &pb::CheckRequest {}).is_empty());
        assert!(request(&mut core, now, 3, &names(2)).is_empty());
        core.scanned(now, Ok(scan.read(store.view().into(), CellId::ROOT).unwrap()));
        let after = end_turn(&mut core, now);
        assert!(matches!(after[1], ForService(service::Effect::Scan(_, Scan::Check, ..))), "{after:?}");

        let one =
            |length| Names { inode: InodeId::ROOT, exists: true, links: 1, paths: vec![vec![b'x'; length]] };
        let replied = |lengths: &[usize]| {
            named(&lengths.iter().map(|length| one(*length)).collect::<Vec<_>>()).objects.len()
        };
        assert_eq!(
            (replied(&[9, 9, 9]), replied(&[PATHS_BYTES, 9]), replied(&[9, PATHS_BYTES, 9])),
            (3, 1, 2)
        );
        let many = pb::FindNamesRequest { inodes: vec![1; NAMED_MAX + 1] };
        assert!(
            Scan::for_names(CellId::ROOT, &many).is_err()
                && Scan::for_names(CellId::ROOT, &names(1 << 48)).is_err()
        );
    }
}
