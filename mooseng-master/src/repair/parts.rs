//! Chunks in parts, and those that are to be: what is wrong with one, and the next step towards what is wanted.
//!
//! A part is written once and never changes (RFC 0014). A part that is lost is made again under the version that all of them have. A chunk
//! gets another layout under a new version, which is given out to nobody: all of it is made of what is committed, and then one entry of the
//! log puts it in the place of what there was. Until then that is in use, and a writer who comes meanwhile makes the new version void.
//!
//! Servers check each part against its checksums. Whether parts go together is seen here, by what stands for each: those that are made do
//! before they take the place of anything, and those that are in use do after each pass over them. One that does not fit goes into quarantine.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_erasure::{Agreement, Sketch, compare};
use mooseng_meta::{Layout, Stripe};
use mooseng_types::{ChunkVersion, Code, Goal, ServerId};

use super::view::Salvage;
use super::{Condition, CopyState, Settling, Standing, Step, Tally, Urgency};

/// All that a decision about a chunk with parts is made of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PartsView {
    /// The code that is wanted now; `None`: whole copies are.
    pub(crate) wanted: Option<Code>,
    /// Whole copies that are wanted where any are.
    pub(crate) copies_wanted: usize,
    /// The code of its parts; `None`: the row counts whole copies.
    pub(crate) code: Option<Code>,
    /// The last version whose bytes are the file's.
    pub(crate) committed: ChunkVersion,
    /// The last version that was given out.
    pub(crate) granted: ChunkVersion,
    /// Somebody may write it.
    pub(crate) leased: bool,
    /// A writer has died: what it wrote may be on one copy and not on another.
    pub(crate) differs: bool,
    /// Somebody may write the patch over it, or has left that uneven: until it is at rest the parts stay.
    pub(crate) is_patched_now: bool,
    /// The version that this leader has given out to nobody, and what was wanted then.
    pub(crate) settling: Option<Settling>,
    /// What the row counts, in its order: copies, or parts from 1 on.
    pub(crate) counted: Vec<(ServerId, CopyState)>,
    /// What servers have beside that, each with its index.
    pub(crate) beside: Vec<(ServerId, u8, CopyState)>,
    /// Servers that are to have nothing any more.
    pub(crate) leaving: Vec<ServerId>,
    /// Parts that go to another disk of their server.
    pub(crate) inside: Vec<u8>,
    /// Where nothing else is to move, the part of this server goes to that one, which is emptier.
    pub(crate) transfer: Option<(ServerId, ServerId)>,
    /// What stands for each part that was read and matched: on which server, which index, which version.
    pub(crate) sketches: BTreeMap<(ServerId, u8, ChunkVersion), Sketch>,
    /// Servers that may have a part.
    pub(crate) places: usize,
    /// What its damaged shards offer.
    pub(crate) salvage: Salvage,
}

/// What pieces of a chunk are made of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// Any of these whole copies.
    Copies(Vec<ServerId>),
    /// As many of these parts as there are data parts. Damaged shards, which the order lists as well, make up for any shortfall.
    Parts(Vec<(ServerId, u8)>),
}

/// Pieces that are to be made on other servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Making {
    /// Which parts; a whole copy is 0, and may be there several times.
    pub(crate) indexes: Vec<u8>,
    /// The version that they get.
    pub(crate) version: ChunkVersion,
    /// The code of the parts, of those that are made or of those that they are made of.
    pub(crate) code: Code,
    /// What they are made of.
    pub(crate) origin: Origin,
    /// The version of that.
    pub(crate) made_of: ChunkVersion,
    /// The server that gets it; `None`: any that has none.
    pub(crate) to: Option<ServerId>,
    /// In place of what that server has.
    pub(crate) replaces: bool,
}

impl PartsView {
    /// The version under which the chunk is made anew. Parts are never written. Of copies that were alike and at rest when the version was given
    /// out, it is the next one after what is committed. Parts of two codes do not go together, so each code has a version of its own.
    fn making(&self) -> Option<ChunkVersion> {
        let settling = self.settling?;
        let goes_on = match self.code {
            Some(_) => true,
            None => self.committed.next() == self.granted && settling.code == self.wanted,
        };
        let is_untouched = !self.leased && !self.differs && goes_on;
        // A copy that took the version on is not what the parts are made of.
        let is_free = settling.version == self.granted && settling.chosen.is_none();
        let is_new = self.committed < self.granted && is_free;
        (is_untouched && is_new).then_some(settling.version)
    }

    /// The indexes of what the row counts: parts from 1 on, or whole copies.
    fn indexes(&self) -> impl Iterator<Item = u8> {
        let is_coded = self.code.is_some();
        (1..=u8::MAX).map(move |index| if is_coded { index } else { 0 })
    }

    /// The good ones that the row counts, each with its index.
    fn good(&self) -> impl Iterator<Item = (ServerId, u8)> {
        let good = |(_, (_, state)): &(u8, &(ServerId, CopyState))| matches!(state, CopyState::Good { .. });
        self.indexes().zip(&self.counted).filter(good).map(|(index, (server, _))| (*server, index))
    }

    /// Whether the row counts a good part with this index that stays where it is. Another one of it is left over.
    pub(crate) fn is_in_place(&self, index: u8) -> bool {
        self.code.is_some()
            && self.good().any(|(server, other)| other == index && !self.leaving.contains(&server))
    }

    /// As [`Self::beside`] of the committed version, on servers that have no other part in use.
    fn spare(&self, index: u8) -> impl Iterator<Item = (ServerId, bool)> {
        self.beside(index, self.committed)
            .filter(|(server, _)| self.good().all(|(other, _)| other != *server))
    }

    /// The parts that are of no use, or on servers that stand so badly.
    fn lost(&self, patience: Standing) -> Vec<u8> {
        let is_lost = |state: &CopyState| match state {
            CopyState::Good { .. } => false,
            CopyState::Away(standing) => *standing >= patience,
            _ => true,
        };
        self.indexes()
            .zip(&self.counted)
            .filter(|(_, (_, state))| is_lost(state))
            .map(|(index, _)| index)
            .collect()
    }

    /// Whether the parts go together that these servers have, each its own in the order of the indexes; `None` if not all of them are known.
    fn agreement(&self, code: Code, servers: &[ServerId], version: ChunkVersion) -> Option<Agreement> {
        let sketch =
            |(index, server): (u8, &ServerId)| self.sketches.get(&(*server, index, version)).copied();
        let sketches: Option<Vec<Sketch>> = (1..).zip(servers).map(sketch).collect();
        compare(code.data().into(), code.parity().into(), &sketches?).ok()
    }

    /// Which server is to be counted for which part, of those that were made under a new version: each server for one, and as many parts as
    /// can be. A server that had another part to make before may have several.
    pub(crate) fn spread(&self, version: ChunkVersion) -> BTreeMap<u8, (ServerId, bool)> {
        let parts: BTreeSet<u8> =
            self.beside.iter().map(|(_, index, _)| *index).filter(|index| *index > 0).collect();
        let mut of_server = BTreeMap::new();
        for index in parts {
            self.find_server(index, version, &mut BTreeSet::new(), &mut of_server);
        }
        of_server.into_iter().map(|(server, (index, verified))| (index, (server, verified))).collect()
    }

    /// Finds a server for a part; one that is taken if what it is taken for finds another (an augmenting path).
    fn find_server(
        &self,
        index: u8,
        version: ChunkVersion,
        tried: &mut BTreeSet<ServerId>,
        of_server: &mut BTreeMap<ServerId, (u8, bool)>,
    ) -> bool {
        let mut having: Vec<_> = self.beside(index, version).collect();
        having.sort_by_key(|(_, verified)| !verified);
        having.into_iter().any(|(server, verified)| {
            let is_free = tried.insert(server)
                && of_server
                    .get(&server)
                    .copied()
                    .is_none_or(|(other, _)| self.find_server(other, version, tried, of_server));
            if is_free {
                of_server.insert(server, (index, verified));
            }
            is_free
        })
    }

    /// A good piece beside those of the row, and whether it was verified. Of several a verified one.
    fn beside(&self, index: u8, version: ChunkVersion) -> impl Iterator<Item = (ServerId, bool)> {
        self.beside.iter().filter_map(move |&(server, other, state)| match state {
            CopyState::Good { version: has, verified } if other == index && has == version => {
                Some((server, verified))
            }
            _ => None,
        })
    }
}

/// These parts, those together of whose servers the same is asked, with what that is. A chunk may have parts of another code than its class
/// asks for by now: nothing is asked of their servers.
pub(crate) fn asked_alike(goal: &Goal, indexes: Vec<u8>) -> Vec<(Goal, Vec<u8>)> {
    let (mut groups, mut left) = (Vec::new(), indexes);
    while let Some(first) = left.first().copied() {
        let (asked, alike) = goal.alike(first);
        let is_now = |index: &u8| *index == first || alike.contains(index);
        let (now, later) = left.into_iter().partition(is_now);
        groups.push((asked, now));
        left = later;
    }
    groups
}

/// How a chunk in parts is, and the next step.
pub(crate) fn assess_parts(view: &PartsView, code: Code) -> (Tally, Option<(Urgency, Step)>) {
    let good: Vec<(ServerId, u8)> = view.good().collect();
    let (live, needed, all) = (good.len(), usize::from(code.data()), usize::from(code.parts()));
    let servers: Vec<ServerId> = view.counted.iter().map(|(server, _)| *server).collect();
    let agreement = if live == all { view.agreement(code, &servers, view.committed) } else { None };
    let agreement = agreement.unwrap_or(Agreement::All);
    let is_wanted = view.wanted == Some(code) || view.is_patched_now;
    let leaves =
        |server| view.leaving.contains(server) || view.transfer.is_some_and(|(from, _)| from == *server);
    let is_leaving = good.iter().any(|(server, _)| leaves(server));
    let conditions = [
        (Condition::Missing, live < needed),
        (Condition::Endangered, live == needed),
        (Condition::UnderGoal, needed < live && live < all),
        (Condition::OverGoal, !view.beside.is_empty()),
        (Condition::InDoubt, agreement != Agreement::All),
        (Condition::Misplaced, is_leaving || !view.inside.is_empty()),
    ];
    let is_so = conditions.into_iter().filter_map(|(condition, is_so)| is_so.then_some(condition));
    let tally = Tally::with(all, live, is_so);
    let (patience, soon) =
        if live <= needed { (Standing::Missed, Standing::Away) } else { (Standing::Gone, Standing::Missed) };
    let lost = view.lost(patience);
    let step = match () {
        () if let Agreement::AllBut(part) = agreement => expose(view, part),
        // Somebody may wait to write it, and there may be no server for what is lost.
        () if !is_wanted && live >= needed => join(view, code, good),
        () if !lost.is_empty() => replace(view, code, &lost, soon, good),
        () if live < needed => None,
        () => move_away(view, code, &good)
            .or_else(|| if live == all && agreement == Agreement::All { clear(view) } else { None }),
    };
    let urgency = match step {
        _ if agreement != Agreement::All => Urgency::Doubt,
        Some(Step::Condemn { .. } | Step::Verify { .. }) => Urgency::TooMany,
        _ if live <= needed || !is_wanted => Urgency::LastCopy,
        _ if live < all => Urgency::TooFew,
        _ => Urgency::Misplaced,
    };
    (tally, step.map(|step| (urgency, step)))
}

/// The next step of a chunk in whole copies, for which `next` is to be done as long as nothing is said of parts.
pub(crate) fn towards_parts(view: &PartsView, next: Option<(Urgency, Step)>) -> Option<(Urgency, Step)> {
    if view.leased {
        return next;
    }
    let is_whole = view.good().count() == view.counted.len() && view.counted.len() >= view.copies_wanted;
    // Copies that have taken on the new version are being settled.
    let is_untouched = view.counted.iter().all(|(_, state)| state.version() == Some(view.committed));
    let is_at_rest = match view.making() {
        Some(_) => is_untouched,
        None => next.is_none() && view.committed == view.granted,
    };
    match view.wanted {
        Some(code) if is_whole && is_at_rest && view.places >= usize::from(code.parts()) => {
            cut(view, code).map(|step| (Urgency::Misplaced, step))
        }
        _ if next.is_none() && is_whole && view.committed == view.granted && !view.differs => {
            clear(view).map(|step| (Urgency::TooMany, step))
        }
        _ => next,
    }
}

/// A part of those in use that does not fit the others goes into quarantine, and is made again of them.
fn expose(view: &PartsView, part: usize) -> Option<Step> {
    let unverified = unverified(view);
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }
    let (index, (server, _)) = view.indexes().zip(&view.counted).nth(part)?;
    Some(Step::Condemn { copies: vec![(*server, index, view.committed)] })
}

/// What the row counts and was not verified in the time of this leader.
fn unverified(view: &PartsView) -> Vec<(ServerId, u8)> {
    let unverified = view.indexes().zip(&view.counted).filter(|(_, (_, state))| !state.is_verified());
    unverified.map(|(index, (server, _))| (*server, index)).collect()
}

/// Parts that are lost come from elsewhere. Those that will be lost `soon` are made in the same pass: servers that die together are not given up
/// at the same moment.
fn replace(
    view: &PartsView,
    code: Code,
    lost: &[u8],
    soon: Standing,
    good: Vec<(ServerId, u8)>,
) -> Option<Step> {
    let is_enough = good.len() >= usize::from(code.data());
    let found = lost.iter().find_map(|index| {
        let spare = view.spare(*index).max_by_key(|(_, verified)| *verified);
        // Two parts on one server are better than too few.
        let any = || view.beside(*index, view.committed).next().filter(|_| !is_enough);
        let (server, verified) = spare.or_else(any)?;
        Some(take(*index, server, verified, view.committed))
    });
    found.or_else(|| {
        let is_wanted = |index: &u8| !lost.contains(index) && view.spare(*index).next().is_none();
        let indexes = lost.iter().copied().chain(view.lost(soon).into_iter().filter(is_wanted)).collect();
        let is_possible = is_enough || view.salvage.is_possible();
        is_possible.then(|| Step::Make(make(indexes, view.committed, view, code, Origin::Parts(good))))
    })
}

/// The row is to count this one; first it is verified.
fn take(index: u8, server: ServerId, verified: bool, version: ChunkVersion) -> Step {
    if verified {
        Step::MovePart { index, server, version }
    } else {
        Step::Verify { copies: vec![(server, index)] }
    }
}

/// Parts on servers and disks that are drained go elsewhere, and then one that has an emptier server to go to.
fn move_away(view: &PartsView, code: Code, good: &[(ServerId, u8)]) -> Option<Step> {
    let make = |index, to, replaces| {
        let making = make(vec![index], view.committed, view, code, Origin::Parts(good.to_vec()));
        Some(Step::Make(Making { to, replaces, ..making }))
    };
    if let Some((server, index)) = good.iter().find(|(_, index)| view.inside.contains(index)) {
        return make(*index, Some(*server), true);
    }
    let leaving =
        good.iter().find(|(server, _)| view.leaving.contains(server)).map(|(_, index)| (*index, None));
    let (index, to) = leaving.or_else(|| {
        let (from, to) = view.transfer?;
        let (_, index) = good.iter().find(|(server, _)| *server == from)?;
        Some((*index, Some(to)))
    })?;
    let is_welcome = |server| to.map_or(!view.leaving.contains(&server), |to| server == to);
    match view.spare(index).find(|(server, _)| is_welcome(*server)) {
        Some((server, verified)) => Some(take(index, server, verified, view.committed)),
        None => make(index, to, false),
    }
}

/// Whole copies are made of the parts, and then take their place.
fn join(view: &PartsView, code: Code, good: Vec<(ServerId, u8)>) -> Option<Step> {
    let Some(version) = view.making() else { return begin(view) };
    let (made, unverified): (Vec<_>, Vec<_>) = view.beside(0, version).partition(|(_, verified)| *verified);
    let missing = view.copies_wanted.max(1).saturating_sub(made.len());
    Some(if missing == 0 {
        let made = made.into_iter().map(|(server, _)| server).collect();
        Step::Reshape { version, layout: Layout::Copies(made) }
    } else if !unverified.is_empty() {
        Step::Verify { copies: unverified.into_iter().map(|(server, _)| (server, 0)).collect() }
    } else {
        Step::Make(make(vec![0; missing], version, view, code, Origin::Parts(good)))
    })
}

/// Parts are made of a whole copy, and then take the place of all of them.
fn cut(view: &PartsView, code: Code) -> Option<Step> {
    let Some(version) = view.making() else { return begin(view) };
    let made = view.spread(version);
    let missing: Vec<u8> = (1..=code.parts()).filter(|index| !made.contains_key(index)).collect();
    let unverified = made.iter().filter(|(_, (_, verified))| !verified);
    let unverified: Vec<(ServerId, u8)> = unverified.map(|(index, (server, _))| (*server, *index)).collect();
    // A server that has started anew does not know whether they were verified.
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }
    if missing.is_empty() {
        let servers: Vec<ServerId> = made.values().map(|(server, _)| *server).collect();
        if view.agreement(code, &servers, version).is_some_and(|agreement| agreement != Agreement::All) {
            // Several may be wrong in the same way, and the one that fits none of them right. The copies are still there.
            // The version is given up: an order to remove its parts could arrive when they are in use.
            return begin(view);
        }
        let stripe = Stripe::new(code.data(), code.parity(), servers)?;
        return Some(Step::Reshape { version, layout: Layout::Striped(stripe) });
    }
    let copies = view.good().map(|(server, _)| server).collect();
    Some(Step::Make(make(missing, version, view, code, Origin::Copies(copies))))
}

fn begin(view: &PartsView) -> Option<Step> {
    (view.granted.raw() < u32::MAX - 1).then_some(Step::BeginSettle { granted: view.granted })
}

fn make(indexes: Vec<u8>, version: ChunkVersion, view: &PartsView, code: Code, origin: Origin) -> Making {
    Making { indexes, version, code, origin, made_of: view.committed, to: None, replaces: false }
}

/// What is there beside what the row counts goes by the rule of deletion: all of that is verified.
fn clear(view: &PartsView) -> Option<Step> {
    if view.beside.is_empty() {
        return None;
    }
    let unverified = unverified(view);
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }
    let copies =
        view.beside.iter().filter_map(|(server, index, state)| Some((*server, *index, state.version()?)));
    Some(Step::Condemn { copies: copies.collect() })
}

#[cfg(test)]
mod tests;
