//! Assesses chunks that are or should be erasure-coded, and determines the next step toward their goal.
//!
//! A shard is written once and never changes (see `docs/design/erasure-coding.md`). A lost shard is rebuilt under the
//! common version of its stripe. A layout change uses a reserved version that no writer gets: all new replicas are
//! built from the committed data, and one log entry then replaces the old layout. Until then the old layout is in use,
//! and a new writer voids the reserved version.
//!
//! Servers verify each shard against its checksums. This module checks the shards against each other by their sketches:
//! new shards before they replace anything, and shards in use after each scrub pass. An inconsistent shard is
//! quarantined.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_erasure::{Agreement, Sketch, compare};
use mooseng_meta::{Layout, Stripe};
use mooseng_types::{ChunkVersion, Code, ServerId};

use super::step::{Build, Origin};
use super::view::Salvage;
use super::{Availability, Condition, CopyState, Obstacle, ReservedVersion, Step, Tally, Urgency};

/// All inputs of a decision about a chunk with shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShardView {
    /// The currently wanted code, or `None` for full copies.
    pub(crate) wanted: Option<Code>,
    /// The number of full copies wanted when the chunk is not erasure-coded.
    pub(crate) copies_wanted: usize,
    /// The current code, or `None` if the row lists full copies.
    pub(crate) code: Option<Code>,
    /// The last committed version.
    pub(crate) committed: ChunkVersion,
    /// The last granted version.
    pub(crate) granted: ChunkVersion,
    /// Whether a session holds the write lease.
    pub(crate) leased: bool,
    /// Whether a writer has died, so that its data may be on some copies only.
    pub(crate) differs: bool,
    /// Whether the chunk's patch is leased or its copies may differ. The shards stay until the patch is quiescent.
    pub(crate) is_patched_now: bool,
    /// The version that this leader has reserved, and the goal at that time.
    pub(crate) reserved: Option<ReservedVersion>,
    /// The replicas listed in the row, in its order: copies, or shards from index 1.
    pub(crate) listed: Vec<(ServerId, CopyState)>,
    /// The unlisted replicas that servers have, each with its index.
    pub(crate) unlisted: Vec<(ServerId, u8, CopyState)>,
    /// Servers whose replicas must move away.
    pub(crate) leaving: Vec<ServerId>,
    /// Shards that move to another disk of their server.
    pub(crate) changing_disk: Vec<u8>,
    /// A transfer of one server's shard to an emptier or more suitable server, if nothing else must move.
    pub(crate) transfer: Option<(ServerId, ServerId)>,
    /// A transfer that precedes the step of a lost or leaving shard, for which placement would find no server.
    pub(crate) clearing: Option<(ServerId, ServerId)>,
    /// What keeps a shard from the servers that its goal asks for.
    pub(crate) obstacle: Option<Obstacle>,
    /// The sketch of each verified shard, by server, index and version.
    pub(crate) sketches: BTreeMap<(ServerId, u8, ChunkVersion), Sketch>,
    /// The number of servers that can hold a shard.
    pub(crate) places: usize,
    /// The salvage options from its damaged shards.
    pub(crate) salvage: Salvage,
}

impl ShardView {
    /// Returns the reserved version under which the new layout is built; `None` if there is none, or it has become
    /// unusable. Shards are never written, so they cannot have changed since the reservation. Full copies were
    /// identical and quiescent then only if the version directly follows the committed one. Shards of different codes
    /// do not combine, so each code has its own version.
    pub(super) fn build(&self) -> Option<ChunkVersion> {
        let reserved = self.reserved?;
        let is_still_valid = match self.code {
            Some(_) => true,
            None => self.committed.next() == self.granted && reserved.code == self.wanted,
        };
        let is_untouched = !self.leased && !self.differs && is_still_valid;
        // A copy that has adopted the version is not a valid source for the shards.
        let is_free = reserved.version == self.granted && reserved.chosen.is_none();
        let is_new = self.committed < self.granted && is_free;
        (is_untouched && is_new).then_some(reserved.version)
    }

    /// Returns the indexes of the listed replicas: shards from 1, or 0 for full copies.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = u8> {
        let is_coded = self.code.is_some();
        (1..=u8::MAX).map(move |index| if is_coded { index } else { 0 })
    }

    /// Returns the good listed replicas, each with its index.
    fn good(&self) -> impl Iterator<Item = (ServerId, u8)> {
        let good = |(_, (_, state)): &(u8, &(ServerId, CopyState))| matches!(state, CopyState::Good { .. });
        self.indexes().zip(&self.listed).filter(good).map(|(index, (server, _))| (*server, index))
    }

    /// Whether the row lists a good shard with this index.
    pub(crate) fn has_shard(&self, index: u8) -> bool {
        self.code.is_some() && self.good().any(|(_, other)| other == index)
    }

    /// Returns the servers with a good unlisted shard of this index and the committed version, and whether each is
    /// verified. Servers with another shard in use are left out.
    fn spare(&self, index: u8) -> impl Iterator<Item = (ServerId, bool)> {
        self.unlisted(index, self.committed)
            .filter(|(server, _)| self.good().all(|(other, _)| other != *server))
    }

    /// Returns the shards that are unusable, or whose server's standing is `patience` or worse.
    fn lost(&self, patience: Availability) -> Vec<u8> {
        let is_lost = |state: &CopyState| match state {
            CopyState::Good { .. } => false,
            CopyState::Away(availability) => *availability >= patience,
            _ => true,
        };
        self.indexes()
            .zip(&self.listed)
            .filter(|(_, (_, state))| is_lost(state))
            .map(|(index, _)| index)
            .collect()
    }

    /// Checks the shards on these servers, given in index order, for consistency. Returns `None` if a sketch is
    /// missing.
    fn agreement(&self, code: Code, servers: &[ServerId], version: ChunkVersion) -> Option<Agreement> {
        let sketch =
            |(index, server): (u8, &ServerId)| self.sketches.get(&(*server, index, version)).copied();
        let sketches: Option<Vec<Sketch>> = (1..).zip(servers).map(sketch).collect();
        compare(code.data().into(), code.parity().into(), &sketches?).ok()
    }

    /// Matches the shards built under a new version to distinct servers, covering as many shards as possible. A server
    /// may have several if it was assigned another shard earlier. Returns the server of each index, and whether its
    /// shard is verified.
    pub(crate) fn spread(&self, version: ChunkVersion) -> BTreeMap<u8, (ServerId, bool)> {
        let shards: BTreeSet<u8> =
            self.unlisted.iter().map(|(_, index, _)| *index).filter(|index| *index > 0).collect();
        let mut of_server = BTreeMap::new();
        for index in shards {
            self.find_server(index, version, &mut BTreeSet::new(), &mut of_server);
        }
        of_server.into_iter().map(|(server, (index, verified))| (index, (server, verified))).collect()
    }

    /// Finds a server for a shard, reassigning an already matched shard if necessary (an augmenting path). Returns
    /// whether there is one.
    fn find_server(
        &self,
        index: u8,
        version: ChunkVersion,
        tried: &mut BTreeSet<ServerId>,
        of_server: &mut BTreeMap<ServerId, (u8, bool)>,
    ) -> bool {
        let mut having: Vec<_> = self.unlisted(index, version).collect();
        having.sort_by_key(|(_, verified)| !verified);
        for (server, verified) in having {
            if !tried.insert(server) {
                continue;
            }
            let is_free = match of_server.get(&server) {
                Some(&(other, _)) => self.find_server(other, version, tried, of_server),
                None => true,
            };
            if is_free {
                of_server.insert(server, (index, verified));
                return true;
            }
        }
        false
    }

    /// Returns the servers with a good unlisted replica of this index and version, and whether each is verified.
    fn unlisted(&self, index: u8, version: ChunkVersion) -> impl Iterator<Item = (ServerId, bool)> {
        self.unlisted.iter().filter_map(move |&(server, other, state)| match state {
            CopyState::Good { version: has, verified } if other == index && has == version => {
                Some((server, verified))
            }
            _ => None,
        })
    }
}

/// Returns the tally and next step of an erasure-coded chunk.
pub(crate) fn assess_shards(view: &ShardView, code: Code) -> (Tally, Option<(Urgency, Step)>) {
    let good: Vec<(ServerId, u8)> = view.good().collect();
    let live = good.len();
    let needed = usize::from(code.data());
    let all = usize::from(code.shards());
    let servers: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
    let agreement = if live == all { view.agreement(code, &servers, view.committed) } else { None };
    let agreement = agreement.unwrap_or(Agreement::All);
    let keeps_code = view.wanted == Some(code) || view.is_patched_now;
    let leaves =
        |server| view.leaving.contains(server) || view.transfer.is_some_and(|(from, _)| from == *server);
    let is_leaving = good.iter().any(|(server, _)| leaves(server));
    let conditions = [
        (Condition::Missing, live < needed),
        (Condition::Endangered, live == needed),
        (Condition::UnderGoal, needed < live && live < all),
        (Condition::OverGoal, !view.unlisted.is_empty()),
        (Condition::InDoubt, agreement != Agreement::All),
        (Condition::Misplaced, is_leaving || !view.changing_disk.is_empty() || view.obstacle.is_some()),
    ];
    let applying = conditions.into_iter().filter_map(|(condition, applies)| applies.then_some(condition));
    let tally = Tally::with(all, live, applying);
    // A shard counts as lost once its server has reached `patience`. A chunk with no shard to spare waits less.
    let (patience, soon) = if live <= needed {
        (Availability::Missed, Availability::Away)
    } else {
        (Availability::Gone, Availability::Missed)
    };
    let lost = view.lost(patience);
    let step = if let Agreement::AllBut(shard) = agreement {
        quarantine_outlier(view, shard)
    } else if !keeps_code && live >= needed {
        // Decoding precedes any repair: a client may be waiting to write the chunk, and there may be no server for the
        // lost shards.
        decode(view, code, good)
    } else if !lost.is_empty() && view.clearing.is_none() {
        replace(view, code, &lost, soon, good)
    } else if live < needed {
        None
    } else {
        move_away(view, code, &good)
            .or_else(|| if live == all && agreement == Agreement::All { clear(view) } else { None })
    };
    let urgency = match step {
        _ if agreement != Agreement::All => Urgency::Doubt,
        Some(Step::Quarantine { .. } | Step::Verify { .. }) => Urgency::TooMany,
        _ if live <= needed || !keeps_code => Urgency::LastCopy,
        _ if live < all => Urgency::TooFew,
        _ => Urgency::Misplaced,
    };
    (tally, step.map(|step| (urgency, step)))
}

/// Returns the next step of a chunk in full copies. `next` is the step that applies if shards are disregarded.
pub(crate) fn next_encoding_step(view: &ShardView, next: Option<(Urgency, Step)>) -> Option<(Urgency, Step)> {
    if view.leased {
        return next;
    }
    let is_complete = view.good().count() == view.listed.len() && view.listed.len() >= view.copies_wanted;
    // Copies that have adopted the new version are being reconciled.
    let is_untouched = view.listed.iter().all(|(_, state)| state.version() == Some(view.committed));
    // An encoding that has begun goes on while the copies are untouched. A new one needs a chunk with no other work.
    let is_idle = match view.build() {
        Some(_) => is_untouched,
        None => next.is_none() && view.committed == view.granted,
    };
    match view.wanted {
        Some(code) if is_complete && is_idle && view.places >= usize::from(code.shards()) => {
            encode(view, code).map(|step| (Urgency::Misplaced, step))
        }
        _ if next.is_none() && is_complete && view.committed == view.granted && !view.differs => {
            clear(view).map(|step| (Urgency::TooMany, step))
        }
        _ => next,
    }
}

/// Quarantines a listed shard that is inconsistent with the others, so that it is rebuilt from them.
fn quarantine_outlier(view: &ShardView, shard: usize) -> Option<Step> {
    let unverified = unverified(view);
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }
    let (index, (server, _)) = view.indexes().zip(&view.listed).nth(shard)?;
    Some(Step::Quarantine { copies: vec![(*server, index, view.committed)] })
}

/// Returns the listed replicas that have not been verified under this leader.
fn unverified(view: &ShardView) -> Vec<(ServerId, u8)> {
    let unverified = view.indexes().zip(&view.listed).filter(|(_, (_, state))| !state.is_verified());
    unverified.map(|(index, (server, _))| (*server, index)).collect()
}

/// Replaces lost shards. Those that will be lost `soon` are rebuilt in the same pass, because servers that die together
/// are not declared lost at the same moment.
fn replace(
    view: &ShardView,
    code: Code,
    lost: &[u8],
    soon: Availability,
    good: Vec<(ServerId, u8)>,
) -> Option<Step> {
    let is_enough = good.len() >= usize::from(code.data());
    let found = lost.iter().find_map(|index| {
        let spare = view.spare(*index).max_by_key(|(_, verified)| *verified);
        // Two shards on one server are better than too few.
        let any = || if is_enough { None } else { view.unlisted(*index, view.committed).next() };
        let (server, verified) = spare.or_else(any)?;
        Some(take(*index, server, verified, view.committed))
    });
    found.or_else(|| {
        let is_wanted = |index: &u8| !lost.contains(index) && view.spare(*index).next().is_none();
        let indexes = lost.iter().copied().chain(view.lost(soon).into_iter().filter(is_wanted)).collect();
        let is_possible = is_enough || view.salvage.is_possible();
        is_possible.then(|| Step::Build(make(indexes, view.committed, view, code, Origin::Shards(good))))
    })
}

/// Adds this shard to the row, verifying it first.
fn take(index: u8, server: ServerId, verified: bool, version: ChunkVersion) -> Step {
    if verified {
        Step::MoveShard { index, server, version }
    } else {
        Step::Verify { copies: vec![(server, index)] }
    }
}

/// Moves shards off draining servers and disks, then performs a transfer.
fn move_away(view: &ShardView, code: Code, good: &[(ServerId, u8)]) -> Option<Step> {
    let make = |index, to, replaces| {
        let build = make(vec![index], view.committed, view, code, Origin::Shards(good.to_vec()));
        Some(Step::Build(Build { to, replaces, ..build }))
    };
    if let Some((server, index)) = good.iter().find(|(_, index)| view.changing_disk.contains(index)) {
        return make(*index, Some(*server), true);
    }
    let leaving =
        good.iter().find(|(server, _)| view.leaving.contains(server)).map(|(_, index)| (*index, None));
    let transferred = |transfer: Option<(ServerId, ServerId)>| {
        let (from, to) = transfer?;
        let (_, index) = good.iter().find(|(server, _)| *server == from)?;
        Some((*index, Some(to)))
    };
    // A clearing transfer comes first, then a leaving shard, then any other transfer. Without a `to`, placement
    // chooses.
    let (index, to) = transferred(view.clearing).or(leaving).or_else(|| transferred(view.transfer))?;
    let is_accepted = |server| to.map_or(!view.leaving.contains(&server), |to| server == to);
    match view.spare(index).find(|(server, _)| is_accepted(*server)) {
        Some((server, verified)) => Some(take(index, server, verified, view.committed)),
        None => make(index, to, false),
    }
}

/// Decodes the shards into full copies, which then replace them.
fn decode(view: &ShardView, code: Code, good: Vec<(ServerId, u8)>) -> Option<Step> {
    let Some(version) = view.build() else { return begin(view) };
    let (made, unverified): (Vec<_>, Vec<_>) = view.unlisted(0, version).partition(|(_, verified)| *verified);
    let missing = view.copies_wanted.max(1).saturating_sub(made.len());
    Some(if missing == 0 {
        let made = made.into_iter().map(|(server, _)| server).collect();
        Step::Reshape { version, layout: Layout::Copies(made) }
    } else if !unverified.is_empty() {
        Step::Verify { copies: unverified.into_iter().map(|(server, _)| (server, 0)).collect() }
    } else {
        Step::Build(make(vec![0; missing], version, view, code, Origin::Shards(good)))
    })
}

/// Encodes a full copy into shards, which then replace all copies.
fn encode(view: &ShardView, code: Code) -> Option<Step> {
    let Some(version) = view.build() else { return begin(view) };
    let made = view.spread(version);
    let missing: Vec<u8> = (1..=code.shards()).filter(|index| !made.contains_key(index)).collect();
    let unverified = made.iter().filter(|(_, (_, verified))| !verified);
    let unverified: Vec<(ServerId, u8)> = unverified.map(|(index, (server, _))| (*server, *index)).collect();
    // A restarted server does not know whether its shards were verified.
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }
    if missing.is_empty() {
        let servers: Vec<ServerId> = made.values().map(|(server, _)| *server).collect();
        if view.agreement(code, &servers, version).is_some_and(|agreement| agreement != Agreement::All) {
            // Several shards may be wrong in the same way, and the outlier right. The copies still exist, so abandon
            // the version: a command to remove its shards could arrive when they are in use.
            return begin(view);
        }
        let stripe = Stripe::new(code.data(), code.parity(), servers)?;
        return Some(Step::Reshape { version, layout: Layout::Striped(stripe) });
    }
    let copies = view.good().map(|(server, _)| server).collect();
    Some(Step::Build(make(missing, version, view, code, Origin::Copies(copies))))
}

/// Returns the step that reserves a version for a change of layout, unless the versions are used up.
fn begin(view: &ShardView) -> Option<Step> {
    (view.granted.raw() < u32::MAX - 1).then_some(Step::BeginReconcile { granted: view.granted })
}

fn make(indexes: Vec<u8>, version: ChunkVersion, view: &ShardView, code: Code, origin: Origin) -> Build {
    Build { indexes, version, code, origin, made_of: view.committed, to: None, replaces: false }
}

/// Quarantines unlisted replicas under the deletion rule: all listed ones must be verified first.
fn clear(view: &ShardView) -> Option<Step> {
    if view.unlisted.is_empty() {
        return None;
    }
    let unverified = unverified(view);
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }
    let copies =
        view.unlisted.iter().filter_map(|(server, index, state)| Some((*server, *index, state.version()?)));
    Some(Step::Quarantine { copies: copies.collect() })
}

#[cfg(test)]
mod tests;
