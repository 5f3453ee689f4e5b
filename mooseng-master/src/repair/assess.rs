//! Determines a chunk's condition and the next step toward its goal, from its row and the reports of its copies.
//!
//! **The deletion rule**: a copy is removed from the row or quarantined only while the wanted number of copies
//! exist, each *verified* under this leader. A lost or stale copy is removed from the row as long as a good one exists,
//! but its data on the server is still subject to the rule.
//!
//! A copy is *listed* if the chunk's row names its server. A chunk is *quiet* if nothing was written since its commit,
//! and no client can write it. In a step, the 0 beside a server is the index that stands for a full copy.

use mooseng_types::{ChunkVersion, ServerId};

use super::step::{Step, Urgency};
use super::{Availability, ChunkView, CopyState, ReservedVersion};

/// The user-visible condition of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Condition {
    /// No copy can be read.
    Missing,
    /// One copy can be read, and more are wanted.
    Endangered,
    /// Fewer copies can be read than are wanted.
    UnderGoal,
    /// There are more copies than wanted, or one where none should be.
    OverGoal,
    /// A copy may lack data written before its server stopped, or the shards are inconsistent.
    InDoubt,
    /// A copy belongs on another server.
    Misplaced,
}

impl Condition {
    /// All conditions.
    pub(crate) const ALL: [Self; 6] =
        [Self::Missing, Self::Endangered, Self::UnderGoal, Self::OverGoal, Self::InDoubt, Self::Misplaced];
}

/// How many copies a chunk has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Tally {
    /// Copies that its class wants.
    pub(crate) wanted: u8,
    /// Copies that are intact, current and on servers that are up.
    pub(crate) live: u8,
    /// A bit for each [`Condition`] that applies.
    conditions: u8,
}

impl Tally {
    fn new(view: &ChunkView, live: usize) -> Self {
        let doubtful = view.listed.iter().filter(|(_, state)| matches!(state, CopyState::InDoubt { .. }));
        let doubtful = doubtful.count();
        let present = live + view.unlisted.len();
        let mut conditions = 0;
        let mut set_if =
            |condition: Condition, applies: bool| conditions |= u8::from(applies) << condition as u8;
        let readable = live + doubtful;
        set_if(Condition::Missing, readable == 0);
        set_if(Condition::Endangered, readable == 1 && view.wanted > 1);
        set_if(Condition::UnderGoal, readable > 1 && live < view.wanted);
        set_if(Condition::OverGoal, present > view.wanted || !view.unlisted.is_empty());
        set_if(Condition::InDoubt, doubtful > 0 || view.differs);
        let must_move = !view.moves.leaving.is_empty() || !view.moves.changing_disk.is_empty();
        set_if(Condition::Misplaced, must_move || view.moves.blocked_by().is_some());
        Self { wanted: narrow(view.wanted), live: narrow(live), conditions }
    }

    /// Creates the tally of an erasure-coded chunk.
    pub(crate) fn with(wanted: usize, live: usize, conditions: impl Iterator<Item = Condition>) -> Self {
        let conditions = conditions.fold(0, |all, condition| all | 1 << condition as u8);
        Self { wanted: narrow(wanted), live: narrow(live), conditions }
    }

    /// Returns the conditions that apply.
    pub(crate) fn conditions(self) -> impl Iterator<Item = Condition> {
        Condition::ALL.into_iter().filter(move |&condition| self.conditions & (1 << condition as u8) != 0)
    }
}

fn narrow(count: usize) -> u8 {
    u8::try_from(count).unwrap_or(u8::MAX)
}

/// Returns a chunk's tally and next step, or `None` if nothing is committed, since it then has nothing to lose. A
/// leased chunk gets no step, because its writer reports what happened to its copies.
pub(crate) fn assess(view: &ChunkView) -> Option<(Tally, Option<(Urgency, Step)>)> {
    if view.committed.raw() == 0 {
        return None;
    }
    let sources = good(&view.listed);
    let tally = Tally::new(view, sources.len());
    if view.leased {
        return Some((tally, None));
    }
    let step = if sources.is_empty() {
        adopt(view).or_else(|| rescue(view)).or_else(|| salvage(view))
    } else if !view.is_quiet() {
        reconcile(view, sources)
    } else {
        improve(view, sources)
    };
    Some((tally, step.map(|step| (urgency(view, tally, &step), step))))
}

fn urgency(view: &ChunkView, tally: Tally, step: &Step) -> Urgency {
    match step {
        Step::Remove { .. } | Step::Quarantine { .. } => Urgency::TooMany,
        Step::Fetch { .. } | Step::Add { .. } if view.moves.is_exposed => Urgency::TooFew,
        Step::Verify { .. } if tally.live >= tally.wanted && view.differs => Urgency::Doubt,
        Step::Verify { .. } if tally.live >= tally.wanted => Urgency::TooMany,
        Step::Fetch { .. } | Step::Add { .. } if tally.live >= tally.wanted => Urgency::Misplaced,
        Step::Refetch { server, .. } if view.moves.changing_disk.contains(server) => Urgency::Misplaced,
        _ if tally.live <= 1 => Urgency::LastCopy,
        Step::Refetch { .. }
        | Step::BeginReconcile { .. }
        | Step::Reconcile { .. }
        | Step::EndReconcile { .. } => Urgency::Doubt,
        _ => Urgency::TooFew,
    }
}

/// Reconciles copies that may differ in uncommitted data, or in data that a dead writer left. Readers use the first
/// good copy in the row, so that one is chosen and the others are rebuilt from it; no reader sees a difference
/// meanwhile.
fn reconcile(view: &ChunkView, sources: Vec<(ServerId, ChunkVersion)>) -> Option<Step> {
    let &(first, _) = sources.first()?;
    if view.granted.raw() == u32::MAX {
        // No version is left to reserve.
        return None;
    }
    // A briefly absent copy may be the one that readers have seen.
    if view.listed.iter().any(|(_, state)| state.may_return()) {
        return None;
    }
    // The reconciliation begins on the first copy, unless a copy has adopted the reserved version and no writer has
    // been granted a later one.
    let version = view.reserved.map(|reserved| reserved.version);
    let reconciled: Vec<_> = sources.into_iter().filter(|(_, has)| Some(*has) == version).collect();
    if reconciled.is_empty() || version != Some(view.granted) {
        let is_verified = view.listed.iter().any(|(server, state)| *server == first && state.is_verified());
        return Some(reconcile_on(view, first, is_verified));
    }
    let behind = view.listed.iter().find(|(server, _)| reconciled.iter().all(|(other, _)| other != server));
    Some(match behind {
        // The server's answer is on its way or was lost. The same command asks for it again.
        None if view.has_unconfirmed_holes => {
            Step::Reconcile { server: reconciled[0].0, version: view.granted }
        }
        None => Step::EndReconcile { version: view.granted },
        // That copy will be stale when it returns, and a writer must not be left with only it.
        Some((server, CopyState::Lost | CopyState::Away(_))) => Step::Remove { server: *server },
        Some((server, _)) => Step::Refetch { server: *server, sources: reconciled },
    })
}

/// Makes this copy authoritative. It must be verified, because any data it lacks is lost. Only one copy adopts a
/// version; otherwise two differing copies could both pass for the chosen one.
fn reconcile_on(view: &ChunkView, server: ServerId, is_verified: bool) -> Step {
    // The reserved version can be used if it is still the last one granted, and no other copy was asked to adopt it.
    let is_free = |reserved: &ReservedVersion| {
        reserved.version == view.granted && reserved.chosen.is_none_or(|chosen| chosen == server)
    };
    if !is_verified {
        return Step::Verify { copies: vec![(server, 0)] };
    }
    match view.reserved.filter(is_free) {
        None => Step::BeginReconcile { granted: view.granted },
        Some(ReservedVersion { version, .. }) => Step::Reconcile { server, version },
    }
}

/// Adopts an unlisted copy when the row has no good readable one, unless a listed copy may hold uncommitted data.
fn adopt(view: &ChunkView) -> Option<Step> {
    if let Some(server) = view.accepted
        && view.unlisted.iter().any(|(other, _)| *other == server)
    {
        return Some(Step::Add { server, version: view.committed });
    }
    let may_have_uncommitted =
        |state: &CopyState| matches!(state, CopyState::InDoubt { .. }) && !view.is_quiet();
    // An absent copy of a quiet chunk has nothing that another copy of its version lacks.
    let is_awaited = |state: &CopyState| {
        state.may_return() && !(view.is_quiet() && *state == CopyState::Away(Availability::Missed))
    };
    let may_get_better_copy =
        view.listed.iter().any(|(_, state)| is_awaited(state) || may_have_uncommitted(state));
    if may_get_better_copy {
        return None;
    }
    if let Some(step) = add_unlisted(view, |_| true) {
        return Some(step);
    }
    // One copy in doubt is as good as another, and the row needs only one.
    if view.listed.iter().any(|(_, state)| matches!(state, CopyState::InDoubt { .. })) {
        return None;
    }
    // The copy is reconciled once the row lists it.
    Some(add_once_verified(view, view.complete_unlisted()?))
}

fn add_once_verified(view: &ChunkView, (server, state): (ServerId, CopyState)) -> Step {
    match state.is_verified() {
        true => Step::Add { server, version: view.committed },
        false => Step::Verify { copies: vec![(server, 0)] },
    }
}

/// Makes the first copy in doubt authoritative when none is good. Each has all synced data, and with no lease holder no
/// client waits for the rest. An administrator may have chosen an older copy instead. The copy adopts a version under
/// which no client may write. It is then good, and [`reconcile`] rebuilds the others.
fn rescue(view: &ChunkView) -> Option<Step> {
    if view.granted.raw() == u32::MAX {
        return None;
    }
    let listed_copy_on =
        |server| view.listed.iter().find(|(other, state)| *other == server && state.version().is_some());
    let &(server, state) = view.accepted.and_then(listed_copy_on).or_else(|| first_in_doubt(view))?;
    // An older copy that an administrator has chosen is taken as it is.
    let is_verified = !matches!(state, CopyState::InDoubt { verified: false, .. });
    Some(reconcile_on(view, server, is_verified))
}

/// Rebuilds a copy when none is good but the damaged ones may hold every block between them. The new copy goes to a
/// server in the row if possible. On any other server it is adopted afterwards, which requires the committed version.
fn salvage(view: &ChunkView) -> Option<Step> {
    let &(_, version) = view.salvage.sources.first()?;
    let sources = view.salvage.sources.clone();
    let has_good_unlisted = view.unlisted.iter().any(|(_, state)| matches!(state, CopyState::Good { .. }));
    match view.salvage.target {
        Some(server) => Some(Step::Refetch { server, sources }),
        None => (version == view.committed && !has_good_unlisted).then_some(Step::Fetch { sources }),
    }
}

/// Returns the copy in doubt that readers get. Returns none while a server is only away, since it may have shut down
/// cleanly and have more data.
fn first_in_doubt(view: &ChunkView) -> Option<&(ServerId, CopyState)> {
    if view.listed.iter().any(|(_, state)| state.may_return()) {
        return None;
    }
    view.listed.iter().find(|(_, state)| matches!(state, CopyState::InDoubt { .. }))
}

/// Adds a good unlisted copy of the committed version to the row, verifying it first.
fn add_unlisted(view: &ChunkView, is_accepted: impl Fn(ServerId) -> bool) -> Option<Step> {
    let accepted = view.unlisted.iter().filter(|(server, _)| is_accepted(*server));
    let good = accepted.filter_map(|&(server, state)| match state {
        CopyState::Good { version, verified } if version == view.committed => {
            Some((server, version, verified))
        }
        _ => None,
    });
    let (server, version, verified) = good.max_by_key(|(_, _, verified)| *verified)?;
    Some(if verified { Step::Add { server, version } } else { Step::Verify { copies: vec![(server, 0)] } })
}

/// Returns the next step for a chunk whose row has a good copy. It adds and replaces copies before it removes a good one.
fn improve(view: &ChunkView, sources: Vec<(ServerId, ChunkVersion)>) -> Option<Step> {
    let wanted = view.wanted;
    let live = sources.len();

    // A lost or stale copy is useless, and removing it lets its server receive the copy again.
    if let Some(server) =
        first_listed(view, |state| matches!(state, CopyState::Lost | CopyState::Stale { .. }))
    {
        return Some(Step::Remove { server });
    }
    if let Some(server) = first_listed(view, |state| matches!(state, CopyState::InDoubt { .. })) {
        return Some(Step::Refetch { server, sources });
    }

    // An absent copy counts for a while, or every restart of a server would copy all its chunks. A last copy waits less.
    let replaced_when = if live <= 1 { Availability::Missed } else { Availability::Gone };
    let may_return = |state: &CopyState| matches!(state, CopyState::Away(away) if *away < replaced_when);
    let awaited = view.listed.iter().filter(|(_, state)| may_return(state)).count();
    if live + awaited < wanted {
        return add_unlisted(view, |_| true).or_else(|| fetch(view, sources));
    }
    if live < wanted {
        return None;
    }

    // This copy moves to another disk of its own server.
    if let Some(&server) = view.moves.changing_disk.first() {
        return Some(Step::Refetch { server, sources });
    }

    // There are enough copies, so the remaining steps remove surplus ones.
    if let Some(server) = first_listed(view, |state| matches!(state, CopyState::Away(Availability::Gone))) {
        return (view.listed.len() > wanted).then_some(Step::Remove { server });
    }
    let good: Vec<ServerId> = sources.iter().map(|(server, _)| *server).collect();
    let staying = good.iter().filter(|server| !view.moves.leaving.contains(server)).count();
    if staying < wanted && staying < live {
        // A leaving copy is removed only after its replacement exists.
        return add_unlisted(view, |server| view.moves.replacements.contains(&server))
            .or_else(|| fetch(view, sources));
    }
    let surplus = if live > wanted { view.moves.first_to_remove(&good) } else { None };
    remove_surplus(view, surplus)
}

/// Removes the `surplus` copy from the row, or else quarantines the copies that the row does not list.
fn remove_surplus(view: &ChunkView, surplus: Option<ServerId>) -> Option<Step> {
    if surplus.is_none() && view.unlisted.is_empty() {
        return None;
    }

    // The staying copies are verified first. Otherwise the only intact copy could be the one that goes.
    let staying = view.listed.iter().filter(|(server, _)| Some(*server) != surplus);
    let unverified: Vec<_> = staying
        .filter(|(_, state)| matches!(state, CopyState::Good { verified: false, .. }))
        .map(|(server, _)| (*server, 0))
        .collect();
    if !unverified.is_empty() {
        return Some(Step::Verify { copies: unverified });
    }

    if let Some(server) = surplus {
        return Some(Step::Remove { server });
    }
    let copies =
        view.unlisted.iter().filter_map(|(server, state)| Some((*server, 0, state.version()?))).collect();
    Some(Step::Quarantine { copies })
}

/// Returns the first server in the row whose copy is in such a state.
fn first_listed(view: &ChunkView, is_wanted: impl Fn(&CopyState) -> bool) -> Option<ServerId> {
    view.listed.iter().find(|(_, state)| is_wanted(state)).map(|(server, _)| *server)
}

/// Returns the step that fetches another copy of the committed version.
fn fetch(view: &ChunkView, mut sources: Vec<(ServerId, ChunkVersion)>) -> Option<Step> {
    sources.retain(|(_, version)| *version == view.committed);
    (view.is_quiet() && !sources.is_empty()).then_some(Step::Fetch { sources })
}

fn good(copies: &[(ServerId, CopyState)]) -> Vec<(ServerId, ChunkVersion)> {
    let good = |&(server, state): &(ServerId, CopyState)| match state {
        CopyState::Good { version, .. } => Some((server, version)),
        _ => None,
    };
    copies.iter().filter_map(good).collect()
}
