//! Full metadata scans: fsck, path lookup by inode, and trash listing. The runtime scans a view of the store on a
//! separate thread while the event loop continues.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::history::Author;
use mooseng_meta::{
    CheckReport, FormatError, Names, StoreView, TrashEntry, check_view, deletions_in_view, names_in_view,
};
use mooseng_protocol::frame::Header;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FileKind, InodeId};
use prost::Message;

use super::outbox::Outbox;
use crate::conn::ConnId;
use crate::group::Group;

/// The maximum number of requests that wait for a scan to start.
const WAITING_MAX: usize = 16;
/// The maximum number of objects whose names one request may ask for.
const NAMED_MAX: usize = 10_000;
/// The maximum number of deleted objects in one reply.
const TRASHED_MAX: usize = 10_000;
/// The maximum number of paths to which a listing of the trash is limited.
pub(super) const PATHS_MAX: usize = 64;
/// Bytes of paths after which a reply takes no more objects. The paths of one object fit into the rest of the frame.
const PATHS_BYTES: usize = 4 << 20;

/// The purpose of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scan {
    /// Check the consistency of the metadata.
    Check,
    /// Find the paths of these objects.
    Names(Vec<InodeId>),
    /// List the restorable deleted objects, starting at this one.
    Trash(InodeId),
}

/// The result of a scan.
#[derive(Debug)]
pub enum ScanResult {
    /// The result of a check.
    Checked(CheckReport),
    /// Names of objects.
    Names(Vec<Names>),
    /// Deleted objects.
    Trash(Vec<TrashEntry>),
}

/// A result with what the released type cannot hold.
#[derive(Debug)]
pub(crate) struct ScanOutput {
    result: ScanResult,
    /// One for each deleted object, or none.
    deleters: Vec<Author>,
}

impl From<ScanResult> for ScanOutput {
    fn from(result: ScanResult) -> Self {
        Self { result, deleters: Vec::new() }
    }
}

impl Scan {
    pub(super) fn for_names(cell: CellId, request: &pb::FindNamesRequest) -> Result<Self, CallError> {
        let inodes: Vec<InodeId> = request.inodes.iter().copied().map(InodeId::from_raw).collect();
        let rejected = |message: String| Err(CallError::Rejected { message });
        if inodes.len() > NAMED_MAX {
            return rejected(format!("a request can look up the names of at most {NAMED_MAX} objects"));
        }
        match inodes.iter().find(|inode| inode.cell() != cell) {
            Some(other) => rejected(format!("{other} is in {}: select it with --cell", other.cell())),
            None => Ok(Self::Names(inodes)),
        }
    }

    /// Whether a row counts as progress: inodes, directory entries and chunks, whose numbers are known in advance.
    #[must_use]
    pub fn counts(key: &[u8]) -> bool {
        matches!(key.first(), Some(b'i' | b'd' | b'c'))
    }

    /// Scans the rows of this cell's store. This can be slow.
    pub fn read(&self, view: Arc<dyn StoreView>, cell: CellId) -> Result<ScanResult, FormatError> {
        self.run(view, cell).map(|output| output.result)
    }

    /// Like `read`, with the whole output.
    pub(crate) fn run(&self, view: Arc<dyn StoreView>, cell: CellId) -> Result<ScanOutput, FormatError> {
        Ok(match self {
            Self::Check => ScanResult::Checked(check_view(view, cell)?).into(),
            Self::Names(inodes) => ScanResult::Names(names_in_view(view, cell, inodes)?).into(),
            Self::Trash(from) => {
                let (trashed, deleters) =
                    deletions_in_view(view, cell, *from, TRASHED_MAX + 1)?.into_iter().unzip();
                ScanOutput { result: ScanResult::Trash(trashed), deleters }
            }
        })
    }
}

impl ScanOutput {
    fn reply(&self, damage: &[String], paths: &[Bytes]) -> Vec<u8> {
        match &self.result {
            ScanResult::Checked(found) => {
                let mut reply = checked(found);
                reply.violations.extend_from_slice(damage);
                reply.encode_to_vec()
            }
            ScanResult::Names(names) => named(names).encode_to_vec(),
            ScanResult::Trash(trashed) => listed(trashed, &self.deleters, paths).encode_to_vec(),
        }
    }
}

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
        if group.durable_index() < index {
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
        let (kind, rows_expected) =
            self.expected.filter(|_| !self.running.is_empty() && self.cell == Some(cell))?;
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

fn checked(found: &CheckReport) -> pb::CheckReply {
    let violations = found.violations.iter().map(ToString::to_string).collect();
    pb::CheckReply { violations, inodes: found.totals.inodes, chunks: found.totals.chunks }
}

fn named(names: &[Names]) -> pb::FindNamesReply {
    let mut bytes = 0;
    let fitting = names.iter().take_while(|names| {
        let fits = bytes < PATHS_BYTES;
        bytes += names.paths.iter().map(Vec::len).sum::<usize>();
        fits
    });
    let object = |names: &Names| pb::ObjectNames {
        inode: names.inode.raw(),
        exists: names.exists,
        links: names.links,
        paths: names.paths.iter().map(|path| path.clone().into()).collect(),
    };
    pb::FindNamesReply { objects: fitting.map(object).collect() }
}

/// Whether an object is at or below one of the paths, or is a directory that its restore would need.
fn is_wanted(entry: &TrashEntry, paths: &[Bytes]) -> bool {
    let is_at_or_below = |path: &[u8], above: &[u8]| {
        path.strip_prefix(above.strip_suffix(b"/").unwrap_or(above))
            .is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
    };
    let is_dir = entry.attr.kind == FileKind::Directory;
    paths.is_empty()
        || paths
            .iter()
            .any(|path| is_at_or_below(&entry.path, path) || is_dir && is_at_or_below(path, &entry.path))
}

fn listed(trashed: &[TrashEntry], deleters: &[Author], paths: &[Bytes]) -> schema::ListTrashReply {
    let mut bytes = 0;
    let fitting = trashed.iter().take(TRASHED_MAX).take_while(|trashed| {
        let fits = bytes < PATHS_BYTES;
        bytes += trashed.path.len();
        fits
    });
    let (page, rest) = trashed.split_at(fitting.count());
    let object = |(at, trashed): (usize, &TrashEntry)| schema::TrashedObject {
        inode: trashed.attr.inode.raw(),
        kind: trashed.attr.kind.raw().into(),
        length: if trashed.attr.kind == FileKind::File { trashed.attr.size } else { 0 },
        uid: trashed.attr.uid,
        path: trashed.path.clone().into(),
        parent: trashed.parent.raw(),
        is_parent_deleted: trashed.is_parent_deleted,
        deleted_ns: trashed.deleted.raw(),
        end_ns: trashed.end.raw(),
        deleter: deleters.get(at).map(super::admin::history::author),
    };
    let objects =
        page.iter().enumerate().filter(|(_, trashed)| is_wanted(trashed, paths)).map(object).collect();
    let next = rest.first().map_or(0, |trashed| trashed.attr.inode.raw());
    schema::ListTrashReply { objects, next }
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
    use crate::{group, service};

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
