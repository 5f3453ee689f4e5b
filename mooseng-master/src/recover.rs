//! Force-recovers the group from one master's data directory, after the permanent loss of a majority.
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

use anyhow::{Context as _, bail, ensure};
use mooseng_env::SystemEntropy;
use mooseng_meta::legacy::LoggedEntry;
use mooseng_meta::{Member, Membership, MetaState};
use mooseng_protocol::group_entry::MemberNote;
use mooseng_types::{ClusterId, MasterId, TimeNs};

use crate::config::Config;
use crate::daemon::claim;
use crate::data_dir::{Opened, open_undamaged};
use crate::group::known_group;
use crate::raft::{LogEntry, MembershipChange, Recovered};

/// How many terms one epoch has, as a power of two.
const TERM_BITS: u32 = 32;
/// The kind of an entry that carries a command; the others change the group.
const COMMAND: u8 = 0;

/// The content of a stopped master's data directory, which the recovered group would have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The cluster.
    pub cluster: ClusterId,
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
    /// Whether this master is already the only voter, so that there is nothing to recover.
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
        (self.last.0 + 1, (self.group.epoch << TERM_BITS).max(self.term + 1))
    }
}

/// Reads the recovery plan from the data directory of `config`. The master must be stopped. The directory is opened as
/// at startup, with no other changes.
pub fn plan(config: &Config) -> anyhow::Result<Plan> {
    with_directory(config, |config, opened| read_plan(config, &opened))
}

/// Force-recovers the group according to `plan`, which must still match the directory. The result is durable on return.
/// After a crash, the directory is either unchanged or recovery completes at the next start.
pub fn recover(config: &Config, plan: &Plan) -> anyhow::Result<()> {
    with_directory(config, |config, opened| {
        let found = read_plan(config, &opened)?;
        ensure!(found == *plan, "{} has changed meanwhile: review the plan again", config.data.display());
        ensure!(!plan.is_alone(), "this master is alone in its group: there is nothing to recover");
        ensure!(
            opened.others.is_empty(),
            "{} holds groups of several cells: only a single cell can be force-recovered",
            config.data.display()
        );
        let Opened { root: (mut state, mut recovered), mut segments, .. } = opened;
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

fn read_plan(config: &Config, opened: &Opened) -> anyhow::Result<Plan> {
    let Opened { id, root: (state, recovered), .. } = opened;
    let Recovered { hard_state, purged, entries } = recovered;
    let last = entries.last().map_or(*purged, |entry| (entry.index, entry.term));
    ensure!(last.0 > 0, "{} holds no group of masters: this master never joined one", config.data.display());
    let mut group = known_group(state, &config.peers);
    for entry in entries.iter().filter(|entry| entry.index > state.applied_index()) {
        if entry.kind != COMMAND {
            change_group(&mut group, entry)?;
        }
    }
    let left_out = group.members.iter().filter(|it| it.voter && it.id != *id).cloned().collect();
    let stamp = entries.iter().rev().find_map(stamp_of);
    Ok(Plan {
        cluster: config.cluster,
        id: *id,
        last,
        applied: state.applied_index(),
        committed: hard_state.commit.max(state.applied_index()),
        stamp,
        group,
        left_out,
        term: hard_state.term.max(last.1),
    })
}

fn stamp_of(entry: &LogEntry) -> Option<TimeNs> {
    let command = entry.kind == COMMAND && !entry.data.is_empty();
    command.then(|| LoggedEntry::decode(&entry.data).ok()).flatten().map(|logged| logged.entry.stamp)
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
            state.apply_logged(entry.index, &command);
        } else {
            // Membership changes are skipped, because the membership is replaced below.
            state.skip(entry.index);
        }
    }
    let own = config.peers.iter().find(|peer| peer.id == plan.id.number());
    let member = Member {
        id: plan.id,
        name: config.name.clone(),
        address: own.map_or_else(|| config.listen.clone(), |peer| peer.address.clone()),
        voter: true,
        wants_vote: true,
    };
    let (index, term) = plan.base();
    state.force_recover(index, term, Membership { epoch: plan.next_epoch(), members: vec![member] });
    let Some(batch) = state.freeze() else { bail!("failed to flush the recovered state") };
    state.store().write(&batch);
    state.flushed();
    Ok(())
}

#[cfg(test)]
mod tests;
