//! Force-recovers a cell's group from one master's data directory, after the loss of a majority or a restore.
//!
//! ```text
//! before   store: applied a, epoch e         log: .. entries up to n, term t
//! 1        store: applied n + 1, epoch e + 1, this master alone, base (n + 1, e << 32)      one atomic batch
//! 2        log: restarts after (n + 1, e << 32)
//! ```
//!
//! Every log entry is applied, even those that may never have reached a majority, so every acknowledged change that
//! this master had is kept. The base is a synthetic entry that no other master has. A crash before step 1 leaves the
//! old state. After it, the next start or recovery finds a base that the log does not contain, and performs step 2.
//!
//! The terms of a later epoch are above all terms of an earlier one (there is no time for 2³² elections in one epoch),
//! so no member of the new group accepts a leader of the old one.
//!
//! Each cell has its own epoch, and a recovery changes no other cell. In a cluster with cells, the root group keeps its
//! other masters as learners, and its base is far beyond `n`, so that its snapshot replaces whatever they have
//! (`group/supersede.rs`).

mod restore;

use anyhow::{Context as _, bail, ensure};
use mooseng_env::SystemEntropy;
use mooseng_meta::legacy::LoggedEntry;
use mooseng_meta::{ClusterCommand, Command, Member, Membership, MetaState};
use mooseng_protocol::group_entry::MemberNote;
use mooseng_types::{CellId, ClusterId, MasterId, TimeNs};

#[doc(hidden)]
pub use self::restore::{authority, finish_restore, restore, unfinished_restore};
use crate::config::Config;
use crate::daemon::claim;
use crate::data_dir::{Opened, open_undamaged};
use crate::group::{first_term, known_group};
use crate::raft::{LogEntry, MembershipChange, Recovered};

/// More entries than any master of the old group can be ahead of the surviving one.
const INDEX_LEAP: u64 = 1 << 40;
/// The kind of an entry that carries a command; the others change the group.
const COMMAND: u8 = 0;

/// The content of a stopped master's data directory, which the recovered group would have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The cluster.
    pub cluster: ClusterId,
    /// The cell.
    pub cell: CellId,
    /// Whether the other masters stay as learners, because they may host other cells.
    pub keeps_members: bool,
    /// This master.
    pub id: MasterId,
    /// Index and term of the last entry of its log.
    pub last: (u64, u64),
    /// The last entry that is in its store already.
    pub applied: u64,
    /// The last entry known to be committed. Later ones may or may not be.
    pub committed: u64,
    /// The time at which the last timestamped entry was proposed, by its leader's clock. `None` if the log holds no
    /// such entry.
    pub stamp: Option<TimeNs>,
    /// The group as of the last entry.
    pub group: Membership,
    /// The voters other than this master.
    pub left_out: Vec<Member>,
    /// The highest term that this master has seen.
    term: u64,
}

impl Plan {
    /// Whether this master is already the only voter, so that only a restore from a backup calls for a recovery.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.group.voters() == [self.id]
    }

    /// Returns the epoch of the recovered group.
    #[must_use]
    pub fn next_epoch(&self) -> u64 {
        self.group.epoch + 1
    }

    /// Returns the index and term of the entry with which the recovered group starts.
    fn base(&self) -> (u64, u64) {
        let (last_index, _) = self.last;
        let leap = if self.keeps_members { INDEX_LEAP } else { 1 };
        (last_index + leap, first_term(self.next_epoch()).max(self.term + 1))
    }
}

/// Reads the recovery plan from the data directory of `config`. The master must be stopped. The directory is opened as
/// at startup, with no other changes.
pub fn plan(config: &Config) -> anyhow::Result<Plan> {
    plan_cell(config, CellId::ROOT)
}

/// Like [`plan`], for any cell that the master hosts.
pub fn plan_cell(config: &Config, cell: CellId) -> anyhow::Result<Plan> {
    with_directory(config, |config, opened| read_plan(config, &opened, cell))
}

/// Force-recovers the group according to `plan`, which must still match the directory. The result is durable on return.
/// After a crash, the directory is either unchanged or recovery completes at the next start.
pub fn recover(config: &Config, plan: &Plan) -> anyhow::Result<()> {
    with_directory(config, |config, opened| {
        let found = read_plan(config, &opened, plan.cell)?;
        ensure!(found == *plan, "{} has changed meanwhile: review the plan again", config.data.display());
        let Opened { root, others, mut segments, .. } = opened;
        let found = std::iter::once(root).chain(others).find(|(state, _)| state.cell() == plan.cell);
        let (mut state, mut recovered) = found.context("find the cell of the plan")?;
        write_new_group(config, plan, &mut state, &recovered)?;
        segments.align_with_store(state.cell(), state.base(), &mut recovered).context("restart the log")
    })
}

fn with_directory<T>(
    config: &Config,
    f: impl FnOnce(&Config, Opened) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let data = config.data.display();
    ensure!(
        config.data.join("cluster.id").exists(),
        "{data} is not a master's data directory: correct `data`"
    );
    let _lock = claim(&config.data)?;
    let opened = open_undamaged(config, &SystemEntropy).with_context(|| format!("open {data}"))?;
    f(config, opened)
}

fn read_plan(config: &Config, opened: &Opened, cell: CellId) -> anyhow::Result<Plan> {
    let Opened { id, root, others, .. } = opened;
    let Some((state, recovered)) =
        std::iter::once(root).chain(others).find(|(state, _)| state.cell() == cell)
    else {
        bail!("{} holds no replica of {cell}: run this on one of that cell's masters", config.data.display());
    };
    let Recovered { hard_state, purged, entries } = recovered;
    let last = entries.last().map_or(*purged, |entry| (entry.index, entry.term));
    let (last_index, last_term) = last;
    ensure!(
        last_index > 0,
        "{} holds no group of masters: this master never joined one",
        config.data.display()
    );
    let mut group = known_group(state, &config.peers);
    for entry in entries.iter().filter(|entry| entry.index > state.applied_index()) {
        if entry.kind != COMMAND {
            change_group(&mut group, entry)?;
        }
    }
    let left_out = group.members.iter().filter(|member| member.voter && member.id != *id).cloned().collect();
    let mut unapplied = entries.iter().filter(|entry| entry.index > state.applied_index());
    // The other masters may host other cells if the cluster has any, or an unapplied entry may create one.
    let keeps_members =
        cell == CellId::ROOT && (!state.cell_map().is_empty() || unapplied.any(changes_cells));
    let stamp = entries.iter().rev().find_map(stamp_of);
    Ok(Plan {
        cluster: config.cluster,
        cell,
        keeps_members,
        id: *id,
        last,
        applied: state.applied_index(),
        committed: hard_state.commit.max(state.applied_index()),
        stamp,
        group,
        left_out,
        term: hard_state.term.max(last_term),
    })
}

fn changes_cells(entry: &LogEntry) -> bool {
    entry.kind == COMMAND
        && LoggedEntry::decode(&entry.data)
            .is_ok_and(|logged| matches!(logged.entry.command, Command::Cluster(ClusterCommand::Cell(_))))
}

fn stamp_of(entry: &LogEntry) -> Option<TimeNs> {
    if entry.kind != COMMAND || entry.data.is_empty() {
        return None;
    }
    LoggedEntry::decode(&entry.data).ok().map(|logged| logged.entry.stamp)
}

fn change_group(group: &mut Membership, entry: &LogEntry) -> anyhow::Result<()> {
    let decoded = MembershipChange::of_entry(entry)
        .and_then(|(change, context)| Some((change, MemberNote::decode(context)?)));
    let Some((change, details)) = decoded else {
        bail!("entry {} changes the group in a way that this release cannot read", entry.index);
    };
    match change {
        MembershipChange::Remove(id) => group.remove(id),
        MembershipChange::Voter(id) | MembershipChange::Learner(id) => group.put(Member {
            id,
            name: details.name,
            address: details.address,
            voter: matches!(change, MembershipChange::Voter(_)),
            wants_vote: details.wants_vote,
        }),
    }
    Ok(())
}

/// Writes all log entries and the new membership to the store in one batch.
fn write_new_group(
    config: &Config,
    plan: &Plan,
    state: &mut MetaState,
    recovered: &Recovered,
) -> anyhow::Result<()> {
    for entry in recovered.entries.iter().filter(|entry| entry.index > plan.applied) {
        if entry.kind == COMMAND && !entry.data.is_empty() {
            let command = LoggedEntry::decode(&entry.data).with_context(|| {
                format!("read entry {}; use the release that this master ran", entry.index)
            })?;
            state.apply_committed(entry.index, &command);
        } else {
            // Membership changes are skipped, because the membership is replaced below.
            state.skip(entry.index);
        }
    }
    // This master's address is the one in its `peers`, or else the recorded one, or else the one on which it listens.
    let own = config.peers.iter().find(|peer| peer.id == plan.id.number());
    let logged = plan.group.get(plan.id).map(|member| &member.address);
    let member = Member {
        id: plan.id,
        name: config.name.clone(),
        address: own.map(|peer| &peer.address).or(logged).unwrap_or(&config.listen).clone(),
        voter: true,
        wants_vote: true,
    };
    let (index, term) = plan.base();
    let mut membership = Membership { epoch: plan.next_epoch(), members: vec![member] };
    for other in plan
        .group
        .members
        .iter()
        .filter(|member| plan.keeps_members && member.id.number() != plan.id.number())
    {
        membership.put(Member { voter: false, ..other.clone() });
    }
    state.force_recover(index, term, membership);
    flush(state)
}

fn flush(state: &mut MetaState) -> anyhow::Result<()> {
    let Some(batch) = state.freeze() else { bail!("failed to flush the recovered state") };
    state.store().write(&batch);
    state.flushed();
    Ok(())
}

#[cfg(test)]
mod tests;
