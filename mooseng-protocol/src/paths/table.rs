//! The servers that a node calls: their addresses, which of them work, and when to test them. Pure.
//!
//! A *path* is one socket address to which an address of a server resolves, and a *probe* tests all paths to one
//! server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::diagnosis::Diagnosis;
use super::names::Resolver;
use super::path::{AddressKind, Path, Segments};
use crate::role::Role;
use crate::schema::{PathFault, ServerAddresses};

/// A name is looked up again, in the background, if a connection needs it after this time.
const NAME_AGE_MAX: Duration = Duration::from_secs(1);
/// The shortest interval between two probes of a server, and the interval while its path has a fault.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The interval while a server works at a later address, as is normal behind NAT.
const DETOUR_INTERVAL: Duration = Duration::from_secs(60);
/// A server without a connection or an attempt for this long is forgotten, and its faults with it.
const UNUSED_MAX: Duration = Duration::from_secs(600);
/// The most servers in each of the two tables.
pub(super) const SERVERS_MAX: usize = 8192;

/// The paths to a server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Choices {
    /// The most promising first.
    pub paths: Vec<Path>,
    /// Whether the first lookup of a name may add more.
    pub is_pending: bool,
    /// Why a name has no address.
    pub error: Option<String>,
}

/// What to do with an open connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Advice {
    /// No better path is known.
    Keep,
    /// It works, but the storage network or larger packets do too.
    Replace,
    /// Its path is broken, and another works.
    Close,
}

/// A server that this node has called.
#[derive(Debug)]
pub(super) struct CalledServer {
    role: Role,
    /// The result of the last probe.
    pub(super) diagnosis: Diagnosis,
    /// The sockets to which attempts to connect have failed since that probe.
    avoided: BTreeSet<SocketAddr>,
    /// When it last had a connection or an attempt.
    used: Duration,
    /// When the last probe ended; `None` before the first.
    pub(super) probed: Option<Duration>,
    /// When the next probe is due; `None` if none is wanted. Beginning a probe clears it.
    probe_due: Option<Duration>,
    /// Since when every probe has found a fault that the masters must hear of.
    pub(super) faulty_since: Option<Duration>,
}

impl CalledServer {
    fn want_probe(&mut self, now: Duration) {
        let earliest = self.probed.map_or(now, |probed| now.max(probed + PROBE_INTERVAL));
        self.probe_due = Some(self.probe_due.map_or(earliest, |due| due.min(earliest)));
    }

    fn is_known_broken(&self, socket: SocketAddr) -> bool {
        self.diagnosis.get(&socket).is_some_and(|fault| !fault.is_usable())
    }
}

/// One node's view of the network. A server is known by its first address.
#[derive(Debug, Default)]
pub struct PathTable {
    /// This node's addresses, if it is a server.
    pub(super) own: Option<ServerAddresses>,
    /// What the masters have stated, and when. A master that has just started knows little, so nothing is removed.
    directory: BTreeMap<String, (ServerAddresses, Duration)>,
    pub(super) called: BTreeMap<String, CalledServer>,
    /// Whether this node has ever called beyond its loopback interface.
    pub(super) uses_network: bool,
}

impl PathTable {
    /// Makes this node a server with these addresses.
    pub fn set_own(&mut self, own: ServerAddresses) {
        self.own = Some(own);
    }

    /// Returns what the masters have stated about a server.
    #[must_use]
    pub fn server(&self, first: &str) -> Option<&ServerAddresses> {
        self.directory.get(first).map(|(server, _)| server)
    }

    /// Adds or replaces servers.
    pub fn learn(&mut self, servers: Vec<ServerAddresses>, now: Duration) {
        for server in servers {
            let has_further = !server.storage.is_empty() || !server.others.is_empty();
            // A server that was not listed was known by its first address alone, so only further addresses are news.
            let has_changed = self.server(&server.first).map_or(has_further, |known| *known != server);
            if has_changed && let Some(called) = self.called.get_mut(&server.first) {
                called.want_probe(now);
            }
            self.directory.insert(server.first.clone(), (server, now));
            if self.directory.len() > SERVERS_MAX
                && let Some((oldest, _)) = self.directory.iter().min_by_key(|(_, (_, learned))| *learned)
            {
                let oldest = oldest.clone();
                self.directory.remove(&oldest);
            }
        }
    }

    /// Returns the addresses of a server, in this node's order of preference.
    #[must_use]
    pub fn addresses(&self, first: &str) -> Vec<(AddressKind, String)> {
        let mut addresses = vec![(AddressKind::First, first.to_owned())];
        let Some(server) = self.server(first) else { return addresses };
        addresses.extend(server.others.iter().map(|other| (AddressKind::Other, other.clone())));
        if server.storage.is_empty() {
            return addresses;
        }
        // Each region has a storage network of its own, and only servers of the same role prefer it. A chunkserver's
        // heartbeats to the masters thus stay on the clients' network, and test it.
        let is_peer = |own: &ServerAddresses| own.role == server.role && own.region == server.region;
        if self.own.as_ref().is_some_and(|own| is_peer(own) && !own.storage.is_empty()) {
            addresses.insert(0, (AddressKind::Storage, server.storage.clone()));
        } else {
            addresses.push((AddressKind::Other, server.storage.clone()));
        }
        addresses
    }

    /// Returns the paths to a server in the order of preference, whether they work or not.
    pub fn preferred(&self, first: &str, resolver: &mut dyn Resolver, now: Duration) -> Choices {
        self.resolve(first, resolver, NAME_AGE_MAX, now)
    }

    pub(super) fn resolve(
        &self,
        first: &str,
        resolver: &mut dyn Resolver,
        max_age: Duration,
        now: Duration,
    ) -> Choices {
        let mut choices = Choices::default();
        for (kind, address) in self.addresses(first) {
            let lookup = resolver.known(&address, max_age, now);
            choices.is_pending |= lookup.is_pending();
            let is_doubtful = lookup.is_pending() || lookup.faulty_since.is_some();
            let mut sockets = lookup.sockets;
            // If the name does not resolve reliably, the address at which the masters have seen the server is tried
            // too.
            if kind == AddressKind::First && is_doubtful {
                sockets
                    .extend(self.server(first).and_then(|server| server.seen_at.parse::<SocketAddr>().ok()));
            }
            if sockets.is_empty() && choices.error.is_none() {
                choices.error = lookup.error;
            }
            for socket in sockets {
                if choices.paths.iter().all(|path| path.socket != socket) {
                    choices.paths.push(Path {
                        address: address.clone(),
                        kind,
                        socket,
                        segments: Segments::Full,
                    });
                }
            }
        }
        choices
    }

    /// Returns the paths for a new connection. One that has failed comes last, but is never left out.
    pub fn choices(&self, first: &str, resolver: &mut dyn Resolver, now: Duration) -> Choices {
        let mut choices = self.preferred(first, resolver, now);
        let Some(called) = self.called.get(first) else { return choices };
        for path in &mut choices.paths {
            if called.diagnosis.get(&path.socket) == Some(&PathFault::NeedsSmallSegments) {
                path.segments = Segments::Small;
            }
        }
        choices
            .paths
            .sort_by_key(|path| (called.avoided.contains(&path.socket), called.is_known_broken(path.socket)));
        choices
    }

    /// Records an attempt to connect. A connection that stalls is replaced by a new one, so each is a reason to probe.
    pub fn dialling(&mut self, first: &str, role: Role, choices: &Choices, now: Duration) {
        if !self.called.contains_key(first) {
            self.called.retain(|_, called| now.saturating_sub(called.used) < UNUSED_MAX);
            if self.called.len() >= SERVERS_MAX {
                return;
            }
        }
        let called = self.called.entry(first.to_owned()).or_insert_with(|| CalledServer {
            role,
            diagnosis: Diagnosis::new(),
            avoided: BTreeSet::new(),
            used: now,
            probed: None,
            probe_due: None,
            faulty_since: None,
        });
        called.used = now;
        called.avoided.retain(|socket| choices.paths.iter().any(|path| path.socket == *socket));
        // Once every path has failed, the attempts start over.
        if called.avoided.len() == choices.paths.len() {
            called.avoided.clear();
        }
        let is_remote = choices.paths.iter().any(|path| !path.is_loopback());
        if is_remote || choices.error.is_some() {
            self.uses_network = true;
            called.want_probe(now);
        }
    }

    /// Makes the next attempts begin with another path.
    pub fn avoid(&mut self, first: &str, socket: SocketAddr) {
        if let Some(called) = self.called.get_mut(first) {
            called.avoided.insert(socket);
        }
    }

    /// Whether the server that has introduced itself as `name` on a path is another than the wanted one.
    #[must_use]
    pub fn is_other_server(&self, first: &str, path: &Path, name: &str) -> bool {
        let Some(wanted) = self.server(first) else { return false };
        if wanted.name == name {
            return false;
        }
        // The names differ. At any address but the first, that proves another server. At the first address, a new
        // server is the wanted one, even before the masters have stated its name. The exception is a host name that has
        // led to a server which is listed under another address.
        let is_first = path.kind == AddressKind::First;
        let is_literal = first.parse::<SocketAddr>().is_ok();
        let is_elsewhere =
            self.directory.values().any(|(server, _)| server.role == wanted.role && server.name == name);
        !is_first || (!is_literal && is_elsewhere)
    }

    /// Returns when the next probe is due.
    #[must_use]
    pub fn next_probe(&self) -> Option<Duration> {
        self.called.values().filter_map(|called| called.probe_due).min()
    }

    /// Returns the server whose probe is most overdue. [`PathTable::record`] must follow.
    pub fn begin_probe(&mut self, running: &BTreeSet<String>, now: Duration) -> Option<(String, Role)> {
        let is_due = |called: &CalledServer| called.probe_due.is_some_and(|due| due <= now);
        let due =
            self.called.iter_mut().filter(|(first, called)| is_due(called) && !running.contains(*first));
        let (first, called) = due.min_by_key(|(_, called)| called.probe_due)?;
        called.probe_due = None;
        Some((first.clone(), called.role))
    }

    /// Records a probe of the `paths`, which are in the order of preference.
    pub fn record(&mut self, first: &str, paths: &[Path], diagnosis: Diagnosis, now: Duration) {
        let prefers_storage = self.addresses(first).iter().any(|(kind, _)| *kind == AddressKind::Storage);
        let Some(called) = self.called.get_mut(first) else { return };
        let fault_of = |path: &Path| diagnosis.get(&path.socket).copied().unwrap_or(PathFault::NoAnswer);
        let best = paths.iter().find(|path| fault_of(path).is_usable());
        // The masters must hear of it if no path works, if the best one has a fault, or if it bypasses the storage
        // network.
        let is_faulty = best.is_none_or(|best| {
            fault_of(best) != PathFault::None || (prefers_storage && best.kind != AddressKind::Storage)
        });
        // `begin_probe` cleared `probe_due`, so it is set only if another probe was asked for while this one ran.
        let was_asked_for = called.probe_due.is_some();
        let interval = if is_faulty || was_asked_for {
            Some(PROBE_INTERVAL)
        } else if best != paths.first() {
            Some(DETOUR_INTERVAL)
        } else {
            None
        };
        called.probe_due = interval.map(|interval| now + interval);
        called.faulty_since = if is_faulty { called.faulty_since.or(Some(now)) } else { None };
        called.probed = Some(now);
        called.diagnosis = diagnosis;
        called.avoided.clear();
        if now.saturating_sub(called.used) >= UNUSED_MAX {
            self.called.remove(first);
        }
    }

    /// Records that a server still has a connection, so that its probes go on.
    pub fn keep_in_use(&mut self, first: &str, now: Duration) {
        if let Some(called) = self.called.get_mut(first) {
            called.used = now;
        }
    }

    /// Judges an open connection by the last probe.
    pub fn review(&self, first: &str, open: &Path, resolver: &mut dyn Resolver, now: Duration) -> Advice {
        let Some(called) = self.called.get(first) else { return Advice::Keep };
        let paths = self.resolve(first, resolver, Duration::MAX, now).paths;
        let is_usable =
            |path: &&Path| called.diagnosis.get(&path.socket).is_some_and(|fault| fault.is_usable());
        let Some(best) = paths.iter().find(is_usable) else { return Advice::Keep };
        match called.diagnosis.get(&open.socket) {
            Some(PathFault::NeedsSmallSegments) if open.segments == Segments::Full => Advice::Close,
            Some(PathFault::None) if open.segments == Segments::Small => Advice::Replace,
            Some(fault) if !fault.is_usable() => Advice::Close,
            _ if best.kind == AddressKind::Storage && best.socket != open.socket => Advice::Replace,
            _ => Advice::Keep,
        }
    }
}

#[cfg(test)]
mod tests;
