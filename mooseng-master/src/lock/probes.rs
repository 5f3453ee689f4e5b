//! The holders that the leader has asked to confirm their locks before it refuses a request.
//!
//! A mount learns of a file's last close only after the call has returned. A program that starts next, on another
//! mount, must not find the lock still held. So before it reports a conflict, the leader sends the holder a *probe*.
//! The holder completes its releases and answers, and the caller then repeats its request.
//!
//! Each request gets a *ticket*, a rising number that its probe carries and the answer repeats. An answer confirms the
//! locks for all requests up to its ticket.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{InodeId, SessionId};

/// How long requests wait for a silent holder, and how long a probe is remembered after the last request.
const PATIENCE: Duration = Duration::from_secs(2);
/// Beyond this many probes, requests are refused without one.
const PROBES_MAX: usize = 1 << 14;

/// What is known about a holder's locks since a request was first made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Confirmation {
    /// The holder has confirmed them, or too many probes are open to ask it. The request is refused.
    Given,
    /// The holder must be asked, and the request waits.
    Awaited,
    /// The holder must be asked, but has been silent for too long to wait for it.
    Overdue,
}

#[derive(Debug, Default)]
struct Probe {
    /// The highest ticket that the holder has sent back.
    answered: u64,
    /// When the first probe since the holder's last answer was sent.
    silent_since: Option<Duration>,
    expires: Duration,
    /// The sessions that wait for the answer.
    callers: BTreeSet<SessionId>,
}

/// The probes of a cell, by file and holder.
#[derive(Debug, Default)]
pub(crate) struct Probes(BTreeMap<(InodeId, SessionId), Probe>);

impl Probes {
    /// Handles a request that conflicts with a holder's lock.
    pub(crate) fn ask(
        &mut self,
        held: (InodeId, SessionId),
        caller: SessionId,
        ticket: u64,
        now: Duration,
    ) -> Confirmation {
        if self.0.len() >= PROBES_MAX && !self.0.contains_key(&held) {
            return Confirmation::Given;
        }
        let probe = self.0.entry(held).or_default();
        probe.expires = now + PATIENCE;
        if ticket <= probe.answered {
            return Confirmation::Given;
        }
        let silent_since = *probe.silent_since.get_or_insert(now);
        if now >= silent_since + PATIENCE {
            return Confirmation::Overdue;
        }
        probe.callers.insert(caller);
        Confirmation::Awaited
    }

    /// Records a holder's answer. Returns the sessions that should repeat their requests.
    pub(crate) fn answered(&mut self, held: (InodeId, SessionId), ticket: u64) -> BTreeSet<SessionId> {
        let Some(probe) = self.0.get_mut(&held) else { return BTreeSet::new() };
        probe.answered = probe.answered.max(ticket);
        probe.silent_since = None;
        std::mem::take(&mut probe.callers)
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, probe| now < probe.expires);
    }
}
