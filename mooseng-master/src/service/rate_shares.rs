//! Divides each rate limit among the clients that it covers (docs/design/rate-limits.md). Pure.
//!
//! Nothing here is replicated. A new leader learns the demands from the next keep-alives.

mod pool;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::rate_limit::{RateLimits, Subject};
use mooseng_protocol::rate_limit::{Resource, WHOLE_CLIENT};
use mooseng_protocol::schema::ClientRates;
use mooseng_types::SessionId;

use self::pool::Pool;

/// A client that asks for its shares.
#[derive(Debug)]
pub(crate) struct Member<'a> {
    pub(crate) session: SessionId,
    /// The subjects whose limits cover the whole client, the narrowest first.
    pub(crate) subjects: Vec<Subject>,
    /// A gateway also gets a share of each export.
    pub(crate) is_gateway: bool,
    pub(crate) demands: &'a [ClientRates],
}

/// The limits, and the demands on each.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// The epoch and number of the policy with which the limits were read.
    version: Option<(u64, u64)>,
    /// A subject has a pool for each resource that it limits, in the order of `Resource::ALL`.
    pools: BTreeMap<Subject, [Option<Pool>; 3]>,
}

impl Shares {
    /// Reads the limits again if the policy has changed. Those that remain keep their demands.
    pub(crate) fn follow(&mut self, version: Option<(u64, u64)>, read: impl FnOnce() -> RateLimits) {
        if version == self.version {
            return;
        }
        self.version = version;
        let mut old = std::mem::take(&mut self.pools);
        for (subject, rates) in read() {
            let mut pools = old.remove(&subject).unwrap_or_default();
            for (pool, rate) in pools.iter_mut().zip(rates) {
                if rate == 0 {
                    *pool = None;
                } else {
                    pool.get_or_insert_default().set_limit(rate as f64);
                }
            }
            self.pools.insert(subject, pools);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pools.is_empty()
    }

    /// Records a client's demands, and returns its shares. Whatever they do not name is unlimited.
    pub(crate) fn divide(&mut self, member: &Member<'_>, now: Duration) -> Vec<ClientRates> {
        let demands: BTreeMap<u32, &ClientRates> =
            member.demands.iter().map(|demand| (demand.export, demand)).collect();
        let unlimited = ClientRates::uniform(WHOLE_CLIENT, f64::INFINITY);
        let mut whole = unlimited;
        for subject in &member.subjects {
            if let Some(pools) = self.pools.get_mut(subject) {
                narrow(&mut whole, pools, member.session, demands.get(&WHOLE_CLIENT).copied(), now);
            }
        }
        let mut shares = Vec::new();
        if whole != unlimited {
            shares.push(whole);
        }
        if !member.is_gateway {
            return shares;
        }
        for (subject, pools) in &mut self.pools {
            let Subject::Export(export) = subject else { continue };
            let mut share = ClientRates { export: export.raw(), ..whole };
            narrow(&mut share, pools, member.session, demands.get(&export.raw()).copied(), now);
            shares.push(share);
        }
        shares
    }
}

/// Lowers `share` to what one more limit allows.
fn narrow(
    share: &mut ClientRates,
    pools: &mut [Option<Pool>; 3],
    session: SessionId,
    demand: Option<&ClientRates>,
    now: Duration,
) {
    for (pool, resource) in pools.iter_mut().zip(Resource::ALL) {
        let Some(pool) = pool else { continue };
        let allowed = share.get(resource);
        // `max` also replaces a value that is not a number.
        let wanted = demand.map_or(0.0, |demand| demand.get(resource)).max(0.0);
        // What a narrower limit denies the client stays available to the others.
        let granted = pool.share(session, wanted.min(allowed), now);
        share.set(resource, allowed.min(granted));
    }
}
