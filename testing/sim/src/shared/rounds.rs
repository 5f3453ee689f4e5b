//! The rounds from one member to another. It connects the state machines to the logs as the master's service does.

use std::time::Duration;

use bytes::Bytes;
use mooseng_master::multiregion::replication::{
    Ask, Cut, Held, Inputs, Position, Publisher, Read, Release, Stage, Step, Subscriber,
};
use mooseng_meta::snapshot::KEY_LIMIT_DEFAULT;
use mooseng_meta::{
    ExportCursor, InboundPhase, InboundRound, InstallCommand, InstallStep, MergeCommand, ObjectId, Record,
    Response, SnapshotCommand, SnapshotId, SourceCut, StageCommand, StagePosition, StageStep,
};
use mooseng_types::{CellId, FsError};

use super::member::{Member, SERVER, unexpected};
use super::{Checked, require};
use crate::Bug;

/// No member is ever recovered by force.
const EPOCH: u64 = 1;
/// The most commands that one installation may take.
const INSTALL_STEPS_MAX: usize = 64;

/// The soft state of both sides.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) subscriber: Subscriber,
    pub(super) publisher: Publisher,
    /// The terms of the leaders that hold them.
    terms: (u64, u64),
}

/// A link and its two ends.
pub(super) struct Round<'a> {
    pub(super) link: &'a mut Link,
    pub(super) member: &'a mut Member,
    pub(super) source: &'a mut Member,
    /// Whether messages reach the source, and the member.
    pub(super) passes: (bool, bool),
    pub(super) page_bytes: usize,
    pub(super) is_interleaved: bool,
    pub(super) bug: Option<Bug>,
    pub(super) now: Duration,
}

/// A round that has changed the member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Merged {
    pub(super) snapshot: u64,
    pub(super) is_full: bool,
    /// False if it has skipped an entry, or has further steps.
    pub(super) is_complete: bool,
}

/// Returns a subscriber's base and open snapshot, or 0.
pub(super) fn snapshots(source: &Member, subscriber: CellId) -> (u64, u64) {
    let logged = source.state.cuts().snapshots().subscriber(subscriber).unwrap_or_default();
    (logged.base.map_or(0, SnapshotId::raw), logged.open.map_or(0, SnapshotId::raw))
}

/// Whether the member has the source's present state, and the source knows that.
pub(super) fn is_idle(member: &Member, source: &Member) -> bool {
    let (logged, (base, open)) =
        (member.state.imports().source(source.cell()).unwrap_or_default(), snapshots(source, member.cell()));
    logged.round.is_none()
        && open == 0
        && logged.installed.is_some_and(|it| it.snapshot == base)
        && !source.state.cuts().has_changes_since(SnapshotId::from_raw(base))
}

pub(super) fn release(source: &mut Member, subscriber: CellId, release: Release) -> Checked {
    let id = SnapshotId::from_raw;
    source.must(match release {
        Release::Acknowledge(it) => SnapshotCommand::Acknowledge { subscriber, snapshot: id(it) },
        Release::Abandon(it) => SnapshotCommand::Abandon { subscriber: Some(subscriber), snapshot: id(it) },
        Release::DropBase(it) => SnapshotCommand::DropBase { subscriber, snapshot: id(it) },
    })?;
    Ok(())
}

impl Round<'_> {
    /// Polls both sides once.
    pub(super) fn tick(&mut self) -> Checked<Option<Merged>> {
        if self.link.terms.0 != self.member.term {
            self.link.subscriber = Subscriber::new(self.member.term, self.now);
        }
        if self.link.terms.1 != self.source.term {
            self.link.publisher = Publisher::default();
        }
        self.link.terms = (self.member.term, self.source.term);

        let logged = self.member.state.imports().source(self.source.cell()).unwrap_or_default();
        let staged = logged.round.as_ref().filter(|it| it.phase == InboundPhase::Staged);
        let inputs = Inputs {
            published: logged.installed.map(cut),
            stage: logged.round.as_ref().map_or(Stage::Idle, stage),
            pending: 0,
            may_log: true,
            pages_allowed: u64::MAX,
            is_fetched: staged.map_or(Ok(false), |it| self.fetch(it.cut.snapshot))?,
            interval: Duration::ZERO,
        };
        let (out, mut merged) = (self.link.subscriber.poll(&inputs, self.now), None);
        for step in out.steps {
            merged = self.log(step, logged.round.as_ref())?.or(merged);
        }
        let is_served = self.source.state.members().is_some_and(|it| it.peers.contains(&self.member.cell()));
        if self.passes.0 && is_served && self.source.state.role().is_complete {
            self.serve(out.ask, out.read)?;
        }
        Ok(merged)
    }

    fn serve(&mut self, ask: Option<Ask>, read: Option<Read>) -> Checked {
        let (cell, now, Link { subscriber, publisher, .. }) = (self.member.cell(), self.now, &mut *self.link);
        ask.into_iter().for_each(|ask| publisher.asked(ask, EPOCH, now));
        read.into_iter().for_each(|read| publisher.read(read));
        // An ask takes at most two releases, a cut and an answer.
        for _ in 0..if publisher.is_asked() { 4 } else { 0 } {
            let (base, open) = snapshots(self.source, cell);
            let is_unchanged = !self.source.state.cuts().has_changes_since(SnapshotId::from_raw(base));
            let duties = publisher.poll(&Held { base, open, is_unchanged, ..Held::default() }, now);
            duties.release.map_or(Ok(()), |it| release(self.source, cell, it))?;
            if duties.cut && self.source.state.path_table().is_moving_paths() {
                self.source.must(MergeCommand::MovePaths)?;
            } else if duties.cut {
                let mut subscribers = vec![(cell, (base != 0).then_some(SnapshotId::from_raw(base)))];
                // Every third cut is shared with the other idle subscribers.
                let others = self
                    .source
                    .state
                    .cuts()
                    .snapshots()
                    .subscribers
                    .iter()
                    .filter(|_| now.as_secs().is_multiple_of(3));
                subscribers.extend(
                    others
                        .filter(|(id, it)| **id != cell && it.open.is_none())
                        .map(|(id, it)| (*id, it.base)),
                );
                self.source.must(SnapshotCommand::Cut { subscribers, key_limit: KEY_LIMIT_DEFAULT })?;
                self.source.seen_at_cut.insert(snapshots(self.source, cell).1, self.source.seen);
            }
            if let Some(answer) = duties.answer.filter(|_| self.passes.1 && subscriber.hears_epoch(EPOCH)) {
                subscriber.answered(answer, now);
            }
        }
        let export = |cursor: &[u8]| {
            let page = self
                .source
                .state
                .cuts()
                .export(cell, &ExportCursor::from_bytes(cursor)?, self.page_bytes)
                .ok()?;
            let records = page.records.iter().map(|record| record.encode().into()).collect();
            Some((records, page.next.map(|next| Bytes::copy_from_slice(next.as_bytes()))))
        };
        while let Some(page) = publisher.next_page(snapshots(self.source, cell), export) {
            if self.passes.1 {
                subscriber.receive(page);
            }
        }
        Ok(())
    }

    /// Stages the wanted chunks. Returns whether all are present.
    fn fetch(&mut self, snapshot: u64) -> Checked<bool> {
        let source = self.source.cell();
        for wanted in self.member.state.imports().wanted_extents(source, None, usize::MAX) {
            if self.member.state.imports().staged_for(source, &wanted).is_some() {
                continue;
            }
            let bytes = if let Some((chunk, _)) = self.member.state.imports().chunks_with(&wanted).pop() {
                self.member.read_chunk(chunk, wanted.valid_length)?
            } else if self.passes != (true, true) {
                return Ok(false);
            } else {
                let at = (ObjectId::of(wanted.inode).in_cell(source), wanted.index);
                if snapshots(self.source, self.member.cell()).1 != snapshot {
                    return Ok(false);
                }
                let pinned = self.source.state.cuts().pinned_extent(SnapshotId::from_raw(snapshot), at);
                let pinned = pinned.ok_or_else(|| unexpected(("an open round has not pinned", at)))?;
                let live = self.source.state.chunk_table().locate(at.0, at.1, 1).unwrap_or_default().pop();
                let live = live.filter(|_| self.bug == Some(Bug::FetchUnpinned));
                self.source.read_chunk(live.map_or(pinned.chunk, |it| it.1), wanted.valid_length)?
            };
            self.member
                .must(StageCommand { source, steps: vec![StageStep::Allocate(wanted, vec![SERVER])] })?;
            let (chunk, _) =
                self.member.state.imports().staged_for(source, &wanted).ok_or_else(|| unexpected(wanted))?;
            self.member.chunks.insert(chunk, bytes);
            let steps = vec![StageStep::Commit(wanted.position(), chunk, vec![SERVER])];
            self.member.must(StageCommand { source, steps })?;
        }
        Ok(true)
    }

    fn log(&mut self, step: Step, round: Option<&InboundRound>) -> Checked<Option<Merged>> {
        let source = self.source.cell();
        let step = match (step, round) {
            (Step::Begin { cut: Cut { epoch, snapshot, .. }, base }, _) => InstallStep::Begin {
                cut: SourceCut { epoch, snapshot, time: self.member.wall() },
                base: (base != 0).then_some(base),
            },
            (Step::Stage(start, page), _) => {
                let records: Result<_, _> = page.records.iter().map(|bytes| Record::decode(bytes)).collect();
                let Position { cursor, records: count, hash } = page.end;
                InstallStep::Stage {
                    snapshot: page.snapshot,
                    records_before: start.records,
                    records: records.map_err(unexpected)?,
                    position: StagePosition { cursor, records: count, hash },
                    is_last: page.is_last,
                }
            }
            (Step::Publish, Some(round)) => InstallStep::Publish { snapshot: round.cut.snapshot },
            (Step::Install, Some(round)) => return self.install(round).map(Some),
            (Step::Discard, _) => InstallStep::Discard,
            (step, None) => return Err(unexpected(step)),
        };
        match self.member.apply(InstallCommand { source, step: step.clone() })? {
            Response::Refused(error) => {
                let is_peer = self.member.state.members().is_some_and(|it| it.peers.contains(&source));
                require(!is_peer || error == FsError::InUse, "commands_succeed", || {
                    format!("{error:?}: {step:?}")
                })?;
                self.link.subscriber.refused(error.to_string(), self.now);
            }
            _ if matches!(step, InstallStep::Publish { .. }) => self.member.published.push(source),
            _ => {}
        }
        Ok(None)
    }

    /// Installs the whole round, or one step of it in an interleaved history.
    pub(super) fn install(&mut self, round: &InboundRound) -> Checked<Merged> {
        let source = self.source.cell();
        for _ in 0..INSTALL_STEPS_MAX {
            self.member.must(InstallCommand { source, step: InstallStep::Install })?;
            // A rename may overtake a proposed step, which must then change nothing.
            self.member.finish_moves()?;
            let logged = self.member.state.imports().source(source).unwrap_or_default();
            if !logged.is_installing() || self.is_interleaved {
                let is_complete = logged.installed == Some(round.cut);
                return Ok(Merged { snapshot: round.cut.snapshot, is_full: round.is_full(), is_complete });
            }
        }
        Err(unexpected("the installation does not end"))
    }
}

fn cut(SourceCut { epoch, snapshot, .. }: SourceCut) -> Cut {
    Cut { epoch, snapshot, age: Duration::ZERO }
}

fn stage(round: &InboundRound) -> Stage {
    let StagePosition { cursor, records, hash } = round.position.clone();
    match round.phase {
        InboundPhase::Staging | InboundPhase::Staged => Stage::Receiving {
            cut: cut(round.cut),
            base: round.base.unwrap_or(0),
            position: (round.phase == InboundPhase::Staging).then_some(Position { cursor, records, hash }),
        },
        InboundPhase::Installing => Stage::Installing,
        InboundPhase::Discarding => Stage::Discarding,
    }
}
