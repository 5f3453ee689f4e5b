//! Weighted random selection, so that servers fill evenly. Each gets copies in proportion to its weight, as far as
//! failure domains permit, and new chunks do not all go to the emptiest one.
//!
//! `copies` are first divided among regions in proportion to their servers' weights, capped to keep them spread; then
//! among racks, hosts and servers. Each server thus has a share of at most one copy. The shares are laid end to end in
//! a random order that keeps each domain contiguous, and a copy goes to each integer position after a random start:
//! systematic sampling with unequal probabilities (Madow 1949). For any number of copies, each server gets exactly its
//! share on average, which sequential drawing would not achieve.

use mooseng_types::CHUNK_SIZE;

use super::domains::DomainIds;
use super::rng::Rng;
use super::{Candidate, network};

/// The level of servers, below regions, racks and hosts.
const SERVERS: usize = 3;

/// A server that can be drawn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub(super) server: usize,
    pub(super) domains: DomainIds,
    pub(super) weight: f64,
}

/// Returns a server's weight: its free MiB, halved for every four copies assigned since its last report, and reduced if
/// it is slow; at least 1 unless it is avoided.
pub(super) fn weight(candidate: &Candidate<'_>) -> f64 {
    if candidate.latency == Some(network::AVOIDED) {
        return network::speed(candidate.latency);
    }
    let halvings = u32::try_from(candidate.recently_given / 4).unwrap_or(u32::MAX).min(20);
    let free_mib = ((candidate.free_bytes >> 20) >> halvings).clamp(1, 1 << 40);
    (free_mib as f64 * network::speed(candidate.latency)).max(1.0)
}

/// Whether the server has space for a full chunk, so that the disk does not fill while the chunk grows.
pub(super) fn has_space_for_chunk(candidate: &Candidate<'_>) -> bool {
    candidate.free_bytes >= CHUNK_SIZE
}

/// Draws distinct servers for this many copies, or fewer if there are too few.
pub(super) fn draw(tickets: &[Ticket], copies: usize, rng: &mut Rng) -> Vec<usize> {
    let copies = copies.min(tickets.len());
    let mut shares = Vec::with_capacity(tickets.len());
    share_out(tickets.to_vec(), copies as f64, 0, rng, &mut shares);
    let mut chosen = Vec::with_capacity(copies);
    // The running sum starts at a random offset below 1. A server is chosen if its share carries the sum past an
    // integer.
    let mut sum = rng.unit();
    for (server, share) in shares {
        let before = sum.floor();
        sum += share;
        if sum.floor() > before && chosen.len() < copies {
            chosen.push(server);
        }
    }
    chosen
}

/// Returns all servers in weighted random order (Efraimidis, Spirakis 2006).
pub(super) fn order(tickets: &[Ticket], rng: &mut Rng) -> Vec<usize> {
    // Each key is exponentially distributed with the weight as its rate, so heavier servers tend to sort first.
    let key = |ticket: &Ticket, unit: f64| -(1.0 - unit).ln() / ticket.weight;
    let mut keyed: Vec<(f64, usize)> =
        tickets.iter().map(|ticket| (key(ticket, rng.unit()), ticket.server)).collect();
    keyed.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    keyed.into_iter().map(|(_, server)| server).collect()
}

/// Divides copies among the servers of one domain, by its subdomains.
fn share_out(
    mut tickets: Vec<Ticket>,
    copies: f64,
    level: usize,
    rng: &mut Rng,
    shares: &mut Vec<(usize, f64)>,
) {
    let id = |ticket: &Ticket| if level == SERVERS { ticket.server } else { ticket.domains[level] };
    tickets.sort_by_key(id);
    let mut groups: Vec<Vec<Ticket>> =
        tickets.chunk_by(|one, other| id(one) == id(other)).map(<[_]>::to_vec).collect();
    rng.shuffle(&mut groups);
    let weights: Vec<f64> =
        groups.iter().map(|group| group.iter().map(|ticket| ticket.weight).sum()).collect();
    let sizes: Vec<f64> = groups.iter().map(|group| group.len() as f64).collect();
    for (group, share) in groups.into_iter().zip(fill(&weights, &sizes, copies)) {
        match group.as_slice() {
            [one] => shares.push((one.server, share.min(1.0))),
            _ => share_out(group, share, level + 1, rng, shares),
        }
    }
}

/// Returns shares proportional to the weights. No share exceeds its size, nor the equal share rounded up unless the
/// other sizes force that.
fn fill(weights: &[f64], sizes: &[f64], copies: f64) -> Vec<f64> {
    // `most` caps every share. It starts at the equal share, and rises until the capped sizes can hold all copies.
    let mut most = (copies / weights.len().max(1) as f64).ceil().max(1.0);
    while most < copies && sizes.iter().map(|size| size.min(most)).sum::<f64>() < copies {
        most += 1.0;
    }
    let mut shares = vec![0.0; weights.len()];
    let mut open: Vec<usize> = (0..weights.len()).collect();
    let mut left = copies;
    loop {
        // Each pass caps the shares that reach their limit, and leaves the remaining copies to the others.
        let weight: f64 = open.iter().map(|at| weights[*at]).sum();
        let scale = left / weight;
        let limit = |at: &usize| sizes[*at].min(most);
        let (full, rest): (Vec<usize>, Vec<usize>) =
            open.iter().partition(|at| weights[**at] * scale >= limit(at));
        if full.is_empty() || rest.is_empty() {
            for at in &open {
                shares[*at] = (weights[*at] * scale).min(limit(at));
            }
            return shares;
        }
        for at in full {
            shares[at] = limit(&at);
            left -= shares[at];
        }
        open = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_proportional_and_capped() {
        assert_eq!(fill(&[1.0, 3.0], &[1.0, 1.0], 1.0), [0.25, 0.75]);
        assert_eq!(fill(&[1.0, 1.0, 8.0], &[1.0, 1.0, 1.0], 2.0), [0.5, 0.5, 1.0]);
        assert_eq!(fill(&[1.0, 9.0], &[5.0, 5.0], 3.0), [1.0, 2.0]);
        assert_eq!(fill(&[1.0, 9.0], &[5.0, 1.0], 3.0), [2.0, 1.0]);
        assert_eq!(fill(&[5.0], &[3.0], 2.0), [2.0]);
    }
}
