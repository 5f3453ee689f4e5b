//! Decides whether a new replica waits for a server that is busy with other repairs. No later move separates replicas that
//! share a host, rack or region, unless their goal has a rule for that.

use mooseng_types::ServerId;

use super::RoundView;
use crate::multiregion::placement::Candidate;
use crate::repair::{Occupancy, Targets};

/// The index of each new replica, and its server.
pub(super) type Places = Vec<(u8, ServerId)>;

impl<'a> RoundView<'a, '_> {
    /// Returns the replicas that can start now, given a function that places them among some servers. A replica is left
    /// out, and waits, if only a busy server would keep it well apart from the other new ones and from those on
    /// `staying`.
    pub(super) fn place_or_wait(
        &self,
        candidates: &[Candidate<'a>],
        staying: &[ServerId],
        targets: &Targets<'_>,
        place: impl Fn(&[Candidate<'a>]) -> Places,
    ) -> Places {
        // Servers that have failed this chunk are used only if no other will do.
        let others = without_failing(candidates, targets);
        let needs_failing = others.len() < candidates.len() && place(&others).is_empty();
        let candidates = if needs_failing { candidates } else { &others };
        let with = |occupancy: Occupancy| {
            Vec::from_iter(
                candidates
                    .iter()
                    .filter(|candidate| (targets.occupancy)(candidate.server) == occupancy)
                    .copied(),
            )
        };
        let free = with(Occupancy::Free);
        let busy = with(Occupancy::Busy);
        let at_once = place(&free);
        if at_once.is_empty() || busy.is_empty() {
            return at_once;
        }
        // The free servers suffice unless the busy ones would allow more replicas, or keep them further apart. In that
        // case only the free servers of the better placement start now.
        let mut best = place(&[free, busy].concat());
        if best.len() <= at_once.len()
            && self.shared_domains(staying, &at_once) <= self.shared_domains(staying, &best)
        {
            return at_once;
        }
        best.retain(|(_, server)| targets.is_free(*server));
        best
    }

    /// Returns how many pairs of replicas share a region, a rack and a host. Arrays compare in this order, so a shared
    /// region weighs most.
    fn shared_domains(&self, staying: &[ServerId], new: &Places) -> [usize; 3] {
        let servers = self.known(staying.iter().copied().chain(new.iter().map(|(_, server)| *server)));
        servers.iter().enumerate().fold([0; 3], |sum, (at, server)| {
            let more = server.place().crowding(servers[..at].iter().map(Candidate::place));
            std::array::from_fn(|level| sum[level] + more[level])
        })
    }
}

/// Returns the candidates that this attempt does not avoid.
pub(super) fn without_failing<'a>(candidates: &[Candidate<'a>], targets: &Targets<'_>) -> Vec<Candidate<'a>> {
    candidates.iter().filter(|candidate| !targets.failing.contains(&candidate.server)).copied().collect()
}
