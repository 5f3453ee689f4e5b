//! Runs a history, and checks a member after each step that changes it.

mod finish;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_master::multiregion::crdt::{Peer, Tombstone, stable_vector};
use mooseng_master::multiregion::replication::Release;
use mooseng_meta::members::NewMember;
use mooseng_meta::{
    InstallCommand, InstallStep, MemberCommand, MergeCommand, NameCommand, PinCommand, SnapshotCommand,
};
use mooseng_types::{CellId, FileName};

use super::changes::User;
use super::history::{Change, Event, History};
use super::member::{Member, unexpected};
use super::model::Model;
use super::rounds::{self, Link, Merged, Round, is_idle, snapshots};
use super::tree::{describe, is_conflict, split};
use super::{Checked, Coverage, require};
use crate::Bug;

const TICK: Duration = Duration::from_millis(500);
/// The most cells of a history, including evicted ones.
const CELLS_MAX: usize = 6;
/// The ticks after which a link without faults must be idle.
const TICKS_MAX: usize = 400;
/// The bound of every loop over background work.
const STEPS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct World {
    /// The cell of each is its position plus one.
    pub(super) members: Vec<Member>,
    /// The members that the operator has removed.
    evicted: BTreeSet<usize>,
    /// The evictions that each member has learned of, as pairs of the member and the evicted one.
    learned: BTreeSet<(usize, usize)>,
    /// By member and source.
    links: BTreeMap<(usize, usize), Link>,
    /// The senders and receivers whose messages are dropped.
    partitions: BTreeSet<(usize, usize)>,
    /// The peers in each member's last report that another has received, by receiver and sender.
    reports: BTreeMap<(usize, usize), BTreeSet<CellId>>,
    model: Model,
    /// Whether a part of an evicted member's round was merged. The oracle cannot tell which, so users stop and only
    /// the final audit remains.
    is_inexact: bool,
    page_bytes: usize,
    bug: Option<Bug>,
    pub(super) now: Duration,
    pub(super) coverage: Coverage,
    pub(super) log: Option<Vec<String>>,
}

fn cell(at: usize) -> CellId {
    CellId::from_raw((at + 1).try_into().unwrap_or(0))
}

fn position(cell: CellId) -> usize {
    usize::from(cell.raw()) - 1
}

impl World {
    pub(super) fn new(history: &History, bug: Option<Bug>, has_log: bool) -> Self {
        Self {
            model: Model::new(history.is_interleaved),
            page_bytes: history.page_bytes,
            bug,
            log: has_log.then(Vec::new),
            ..Self::default()
        }
    }

    pub(super) fn run(&mut self, history: &History) -> Checked {
        for at in 0..history.founders {
            self.create((0..history.founders).filter(|it| *it != at).map(cell).collect(), true)?;
        }
        for &(member, event) in &history.steps {
            self.advance();
            // Renames of trees are rare and short, so most events go to a member that is in the middle of one.
            let moving = self.members.iter().position(|it| it.state.path_table().is_moving_paths());
            let at = moving
                .filter(|_| !member.is_multiple_of(4))
                .unwrap_or(usize::from(member) % self.members.len());
            if moving == Some(at) && member.is_multiple_of(3) {
                self.members[at].must(MergeCommand::MovePaths)?;
                self.step(at, Event::Restart)?;
            }
            self.step(at, event)?;
        }
        self.heal()?;
        self.audit()
    }

    fn advance(&mut self) {
        self.now += TICK;
        self.members.iter_mut().for_each(|it| it.now = self.now);
    }

    /// Counts an event and logs it.
    fn note(&mut self, at: usize, what: &'static str, detail: impl FnOnce() -> String) {
        *self.coverage.entry(what).or_default() += 1;
        self.log
            .iter_mut()
            .zip([detail])
            .for_each(|(log, detail)| log.push(format!("cell {}: {what} {}", at + 1, detail())));
    }

    /// Counts an event if it interrupts a rename.
    fn note_move(&mut self, at: usize, what: &'static str) {
        if self.members[at].state.path_table().is_moving_paths() {
            self.note(at, what, String::new);
        }
    }

    fn create(&mut self, peers: Vec<CellId>, is_founder: bool) -> Checked {
        let at = self.members.len();
        let slot = at.try_into().map_err(unexpected)?;
        self.members.push(Member::new(slot, cell(at), NewMember { peers, is_founder }, self.now)?);
        Ok(())
    }

    fn survivors(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|it| !self.evicted.contains(it)).collect()
    }

    fn peers(&self, at: usize) -> Vec<usize> {
        self.members[at].state.members().iter().flat_map(|it| &it.peers).copied().map(position).collect()
    }

    fn step(&mut self, at: usize, event: Event) -> Checked {
        let count = self.members.len();
        let other = |peer: u8| (at + 1 + usize::from(peer) % (count - 1)) % count;
        match event {
            Event::Change(change, choice) => self.change(at, change, choice)?,
            Event::Pull { peer, ticks } => self.pull(at, other(peer), ticks.into())?,
            Event::PullAll => {
                for source in self.peers(at) {
                    let is_cut =
                        self.partitions.contains(&(at, source)) || self.partitions.contains(&(source, at));
                    self.pull(at, source, if is_cut { 2 } else { 24 })?;
                }
            }
            Event::Partition { peer, is_one_way } => {
                self.partitions.insert((at, other(peer)));
                self.partitions.extend((!is_one_way).then_some((other(peer), at)));
                self.note(at, "partition", || format!("to cell {}, one-way: {is_one_way}", other(peer) + 1));
            }
            Event::Reconnect => self.partitions.clear(),
            Event::Release { peer } => {
                let (what, release) = match snapshots(&self.members[at], cell(other(peer))) {
                    (0, 0) => return Ok(()),
                    (base, 0) => ("dropped base", Release::DropBase(base)),
                    (_, open) => ("abandoned round", Release::Abandon(open)),
                };
                self.note(at, what, || format!("of cell {}", other(peer) + 1));
                rounds::release(&mut self.members[at], cell(other(peer)), release)?;
            }
            Event::Restart => {
                self.note(at, "restart", String::new);
                self.reports.retain(|(receiver, _), _| *receiver != at);
                self.note_move(at, "restart during a rename");
                self.members[at].restart()?;
                self.check(at)?;
                self.members[at].fsck()?;
            }
            Event::SetClock { skew_s } => {
                self.note(at, "clock step", || format!("to {skew_s:+} s"));
                self.members[at].set_clock(skew_s)?;
            }
            Event::Maintain => self.maintain(at)?,
            Event::Evict if self.model.is_interleaved => {}
            Event::Evict => {
                let is_complete = |it: &usize| *it != at && self.members[*it].state.role().is_complete;
                if self.survivors().into_iter().filter(is_complete).count() >= 2 && self.evicted.insert(at) {
                    self.note(at, "eviction", String::new);
                }
            }
            Event::Join if count < CELLS_MAX && self.survivors().len() < 5 => {
                self.note(count, "new member", String::new);
                self.create(self.survivors().into_iter().map(cell).collect(), false)?;
            }
            Event::Join | Event::ReadMap => self.read_map(at)?,
        }
        Ok(())
    }

    fn change(&mut self, at: usize, change: Change, choice: [u8; 4]) -> Checked {
        self.note_move(at, "change during a rename");
        let member = &mut self.members[at];
        if !member.state.role().is_complete || self.is_inexact {
            return Ok(());
        }
        let ((event, byte), tree) = (self.model.next_event(), std::mem::take(&mut member.tree));
        let handles = member.handles.len();
        let (model, coverage, bug) = (&mut self.model, &mut self.coverage, self.bug);
        let Some(done) =
            User { member, model, coverage, bug, tree: &tree, event, byte, choice }.change(change)?
        else {
            member.tree = tree;
            return Ok(());
        };
        // An open or a close logs nothing, so no round need follow it.
        let (has_opened, has_closed) =
            (member.handles.len() > handles, change == Change::Close && handles > 0);
        if !has_opened && !has_closed {
            member.seen |= event;
        }
        self.note(at, "change", || done);
        if change == Change::WriteDuringMerge && self.members[at].commit.is_some() {
            self.note(at, "merge under a write lease", String::new);
            self.step(at, Event::PullAll)?;
        }
        self.members[at].finish_write()?;
        self.check(at)
    }

    /// Compares a member with the oracle.
    fn check(&mut self, at: usize) -> Checked {
        let member = &mut self.members[at];
        if member.commit.is_some() {
            return Ok(());
        }
        member.tree = member.read_tree()?;
        self.log.iter_mut().for_each(|log| log.push(format!("        {}", describe(&member.tree))));
        if self.is_inexact {
            return Ok(());
        }
        let is_moving = member.state.path_table().is_moving_paths();
        if is_moving {
            member.fsck()?;
        }
        let is_settled = !is_moving && member.state.path_table().paths_to_materialize(None, 1).is_empty();
        self.model.check(member.seen, &member.tree, is_settled)?;
        for handle in &member.handles {
            let content = member.read(handle.inode)?.content;
            require(content == handle.content, "bytes_never_mix", || {
                format!("{handle:?} now has {content:?}")
            })?;
        }
        Ok(())
    }

    fn round<T>(
        &mut self,
        at: usize,
        source: usize,
        run: impl FnOnce(&mut Round<'_>) -> Checked<T>,
    ) -> Checked<T> {
        let passes = |from, to| !self.partitions.contains(&(from, to));
        let (passes, link) =
            ((passes(at, source), passes(source, at)), self.links.entry((at, source)).or_default());
        let [member, source] = self.members.get_disjoint_mut([at, source]).map_err(unexpected)?;
        run(&mut Round {
            link,
            member,
            source,
            passes,
            page_bytes: self.page_bytes,
            is_interleaved: self.model.is_interleaved,
            bug: self.bug,
            now: self.now,
        })
    }

    /// Advances a link until it is idle, by at most so many ticks. It also runs after an eviction, as a stale leader would.
    fn pull(&mut self, at: usize, source: usize, ticks: usize) -> Checked {
        self.note_move(at, "round during a rename");
        if !self.partitions.contains(&(source, at)) {
            self.reports.insert((at, source), self.peers(source).into_iter().map(cell).collect());
        }
        for _ in 0..ticks {
            if is_idle(&self.members[at], &self.members[source]) {
                break;
            }
            self.advance();
            let merged = self.round(at, source, |round| round.tick())?;
            for source in std::mem::take(&mut self.members[at].published) {
                require(!self.learned.contains(&(at, position(source))), "evicted_is_refused", || {
                    format!("cell {} has published a round of the evicted {source:?}", at + 1)
                })?;
            }
            if let Some(merged) = merged {
                self.merged(at, source, merged)?;
                if !merged.is_complete && ticks < TICKS_MAX {
                    break;
                }
            }
        }
        Ok(())
    }

    fn merged(&mut self, at: usize, source: usize, merged: Merged) -> Checked {
        let what = if merged.is_full { "full round" } else { "incremental round" };
        self.note(at, what, || format!("from cell {}: {merged:?}", source + 1));
        if !merged.is_complete && self.model.is_interleaved {
            self.note(at, "partial merge", String::new);
            return self.check(at);
        }
        if !merged.is_complete {
            return self.repeat(at, source);
        }
        self.members[at].seen |= self.members[source].seen_at_cut[&merged.snapshot];
        self.inject_after_merge(at)?;
        self.check(at)?;
        let has_conflict = self.members[at].tree.keys().any(|it| is_conflict(it));
        *self.coverage.entry("merge with a conflict").or_default() += u64::from(has_conflict);
        Ok(())
    }

    /// Completes a round that has skipped entries, in spite of any partition.
    fn repeat(&mut self, at: usize, source: usize) -> Checked {
        self.note(at, "repeated round", String::new);
        if !self.peers(at).contains(&source) || !self.peers(source).contains(&at) {
            self.note(at, "inexact history", String::new);
            self.is_inexact = true;
            return Ok(());
        }
        for _ in 0..TICKS_MAX {
            self.advance();
            let merged = self.round(at, source, |round| {
                round.passes = (true, true);
                round.tick()
            })?;
            self.members[at].published.clear();
            if let Some(merged) = merged.filter(|it| it.is_complete) {
                return self.merged(at, source, merged);
            }
        }
        require(false, "rounds_stop", || format!("cell {} skips entries in every round", at + 1))
    }

    /// Deletes the files that a merge with the injected bug would not have kept.
    fn inject_after_merge(&mut self, at: usize) -> Checked {
        let Some(bug @ (Bug::LastWriterWins | Bug::DeleteBeatsEdit)) = self.bug else { return Ok(()) };
        let (member, model) = (&mut self.members[at], &self.model);
        let tree = member.read_tree()?;
        for (path, node) in tree.iter().filter(|(_, node)| !node.is_directory()) {
            let was_deleted = |version: usize| {
                let lineage = model.versions[version].lineage;
                let successors = model
                    .versions
                    .iter()
                    .filter(|it| it.lineage == lineage)
                    .fold(0, |all, it| all | it.made_by);
                model
                    .versions
                    .iter()
                    .any(|it| it.lineage == lineage && it.ended_by & !successors & member.seen != 0)
            };
            let loses = match bug {
                Bug::LastWriterWins => is_conflict(path),
                _ => model.identify(member.seen, path, node).is_some_and(was_deleted),
            };
            if loses {
                let name = FileName::parse(split(path).1.as_bytes()).map_err(unexpected)?;
                member.must(NameCommand::Unlink { parent: tree[split(path).0].inode, name })?;
            }
        }
        Ok(())
    }

    /// Logs the admissions and evictions that the member lacks. An evicted member never learns of any.
    fn read_map(&mut self, at: usize) -> Checked {
        for other in
            (0..self.members.len()).filter(|it| *it != at && !self.evicted.contains(&at)).collect::<Vec<_>>()
        {
            if !self.evicted.contains(&other) {
                if !self.peers(at).contains(&other) {
                    self.note(at, "admission", || format!("of cell {}", other + 1));
                    self.members[at].must(MemberCommand::Admit(cell(other)))?;
                }
            } else if self.learned.insert((at, other)) && self.bug != Some(Bug::AcceptEvicted) {
                self.note(at, "learned eviction", || format!("of cell {}", other + 1));
                self.members[at].must(MemberCommand::Evict(cell(other)))?;
                self.members[at].must(SnapshotCommand::Unsubscribe { subscriber: cell(other) })?;
            }
        }
        Ok(())
    }

    /// Ends the rounds of an evicted source: a published one is installed, and any other is deleted.
    fn retire(&mut self, at: usize, source: usize) -> Checked {
        for _ in 0..STEPS_MAX {
            let Some(logged) = self.members[at].state.imports().source(cell(source)) else { return Ok(()) };
            if let Some(round) = logged.round.as_ref().filter(|_| logged.is_installing()) {
                let merged = self.round(at, source, |it| it.install(round))?;
                self.merged(at, source, merged)?;
            }
            self.members[at].must(InstallCommand { source: cell(source), step: InstallStep::Forget })?;
        }
        Err(unexpected("an evicted source is never forgotten"))
    }

    fn maintain(&mut self, at: usize) -> Checked {
        self.members[at].finish_moves()?;
        for source in self.evicted.clone() {
            if self.learned.contains(&(at, source)) && !self.peers(at).contains(&source) {
                self.retire(at, source)?;
            }
        }
        let member = &mut self.members[at];
        let mut has_renamed = false;
        for _ in 0..STEPS_MAX {
            let paths = member.state.path_table().paths_to_materialize(None, STEPS_MAX);
            has_renamed |= !paths.is_empty();
            match () {
                () if !paths.is_empty() => member.must(MergeCommand::Materialize { paths })?,
                () if member.state.cuts().snapshots().needs_merge() => member.must(SnapshotCommand::Merge)?,
                () if member.state.cuts().has_pins_to_sweep() => member.must(PinCommand::Sweep)?,
                () => {
                    member.reap()?;
                    if has_renamed {
                        self.note(at, "materialization", String::new);
                        self.check(at)?;
                    }
                    return self.collect(at);
                }
            };
        }
        Err(unexpected("the background work does not end"))
    }

    fn collect(&mut self, at: usize) -> Checked {
        let Member { state, collector, .. } = &mut self.members[at];
        let peer = |peer: CellId| Peer {
            acknowledged: state.imports().acknowledged(peer),
            peers: self.reports.get(&(at, position(peer))).cloned(),
        };
        let (known, members) =
            (state.path_table().known_vector(), state.members().ok_or_else(|| unexpected("not shared"))?);
        let stable = if self.bug == Some(Bug::CollectEarly) {
            Ok(known)
        } else {
            stable_vector(cell(at), &known, members, peer)
        };
        let Ok(stable) = stable else { return Ok(()) };
        let paths = collector.step(&stable, |after, limit| {
            let found = |key| Tombstone {
                entry: state.path_table().path_row(&key).entry,
                has_entries_below: state.path_table().has_paths_below(&key),
                key,
            };
            state.path_table().tombstone_paths(after, limit).into_iter().map(found).collect()
        });
        if !paths.is_empty() {
            self.note(at, "collection", || {
                format!("of {:?}", paths.iter().map(|it| &it.name).collect::<Vec<_>>())
            });
            self.members[at].must(MergeCommand::Collect { stable, paths })?;
        }
        Ok(())
    }
}
