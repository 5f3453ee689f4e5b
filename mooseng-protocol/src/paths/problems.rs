//! Derives the problems that a node reports to the masters from its probes and lookups. Pure.
//!
//! A server is known by its *first* address, and may have others, such as one on a storage network. A *path* is one
//! socket address to which such an address resolves.

use std::time::Duration;

use super::names::Resolver;
use super::path::AddressKind;
use super::table::{CalledServer, PathTable};
use crate::schema::{AddressFault, PathFault, PathProblem, PathProblemKind};

/// The most problems that a node reports.
pub(super) const PROBLEMS_MAX: usize = 32;
/// A server looks up its own name this often. All others depend on that name, and notice nothing while they are connected.
const OWN_NAME_AGE_MAX: Duration = Duration::from_secs(5);
/// A fault of a name is reported after this time. A single lost query delays a lookup by 5 s.
const NAME_FAULT_MIN: Duration = Duration::from_secs(9);

impl PathTable {
    /// Returns this node's problems.
    pub fn problems(&self, resolver: &mut dyn Resolver, now: Duration) -> Vec<PathProblem> {
        let mut problems = Vec::new();
        let own = self.own.as_ref().map(|own| own.first.as_str());
        if let Some(own) = own {
            problems.extend(name_problem(own, own, resolver, OWN_NAME_AGE_MAX, now));
        }
        for (first, called) in &self.called {
            if own != Some(first) {
                problems.extend(self.problem_with(first, called, resolver, now));
            }
        }
        problems.sort_by_key(|problem| problem.kind);
        problems.truncate(PROBLEMS_MAX);
        problems
    }

    /// Returns this node's problem with the server whose first address is `first`. A maximum age of `Duration::MAX`
    /// keeps the resolver from looking up a working name again.
    fn problem_with(
        &self,
        first: &str,
        called: &CalledServer,
        resolver: &mut dyn Resolver,
        now: Duration,
    ) -> Option<PathProblem> {
        let probed = called.probed?;
        let paths = self.resolve(first, resolver, Duration::MAX, now).paths;
        // The loop goes through the addresses in the order of preference, and stops at the first usable one, `used`.
        // `faults` collects the faults up to and including that address.
        let mut faults = Vec::new();
        let mut used = None;
        for (kind, address) in self.addresses(first) {
            let of_address = paths.iter().filter(|path| path.address == address);
            let results = of_address.filter_map(|path| called.diagnosis.get(&path.socket).copied());
            // An address is usable if any of its paths is. Without a probed path, it has the fault of its name lookup.
            let fault = match results.max_by_key(|fault| fault.is_usable()) {
                Some(fault) => fault,
                None => resolver.known(&address, Duration::MAX, now).fault(),
            };
            if fault != PathFault::None {
                faults.push((kind, AddressFault { address: address.clone(), fault: fault.into() }));
            }
            if fault.is_usable() {
                used = Some(address);
                break;
            }
        }
        let has = |fault: PathFault| faults.iter().any(|(_, found)| found.fault() == fault);
        let storage_fault = faults.first().filter(|(kind, _)| *kind == AddressKind::Storage);
        // If the probes have found nothing to report, the lookup of a name may still be failing.
        let Some(began) = called.faulty_since else {
            let used = used?;
            let address = storage_fault.map_or(used, |(_, storage)| storage.address.clone());
            return name_problem(first, &address, resolver, Duration::MAX, now);
        };
        let is_storage_unusable = storage_fault.is_some_and(|(_, storage)| !storage.fault().is_usable());
        let kind = if used.is_some() && is_storage_unusable {
            PathProblemKind::StorageDown
        } else if has(PathFault::NeedsSmallSegments) || has(PathFault::Stalls) {
            PathProblemKind::LargePackets
        } else if used.is_none() {
            PathProblemKind::Broken
        } else {
            return None;
        };
        Some(PathProblem {
            kind: kind.into(),
            server: first.to_owned(),
            faults: faults.into_iter().map(|(_, fault)| fault).collect(),
            began_ms: age_ms(began, now),
            confirmed_ms: age_ms(probed, now),
            ..PathProblem::default()
        })
    }
}

/// Returns a problem if the name in `address`, an address of the server `first`, has been failing to resolve for long
/// enough.
fn name_problem(
    first: &str,
    address: &str,
    resolver: &mut dyn Resolver,
    max_age: Duration,
    now: Duration,
) -> Option<PathProblem> {
    let lookup = resolver.known(address, max_age, now);
    let began = lookup.faulty_since?;
    if now.saturating_sub(began) < NAME_FAULT_MIN {
        return None;
    }
    Some(PathProblem {
        kind: PathProblemKind::Name.into(),
        server: first.to_owned(),
        faults: vec![AddressFault { address: address.to_owned(), fault: lookup.fault().into() }],
        began_ms: age_ms(began, now),
        ..PathProblem::default()
    })
}

fn age_ms(time: Duration, now: Duration) -> u64 {
    u64::try_from(now.saturating_sub(time).as_millis()).unwrap_or(u64::MAX)
}
