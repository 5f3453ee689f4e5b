//! Tickets, with which the gateway passes the identity of a gRPC caller to its own daemon.
//!
//! A ticket is a random number that this process keeps in memory for one call. The gateway sends it as the nonce of its
//! Hello, and the daemon's handshake redeems it. It needs no key, and is of no use to another process or a second time.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};

use super::Nonce;
use crate::sha256;
use crate::tls::Peer;

/// The callers of the calls that are connecting, which the relay bounds. The keys are digests of the tickets, so the
/// duration of a search reveals nothing about them.
static CALLERS: Mutex<BTreeMap<[u8; 32], Peer>> = Mutex::new(BTreeMap::new());

/// An issued ticket. Dropping it withdraws it.
pub(crate) struct Ticket(pub(crate) Nonce);

impl Ticket {
    /// `nonce` must be unpredictable.
    pub(crate) fn issue(nonce: Nonce, caller: Peer) -> Self {
        callers().insert(sha256::digest(&nonce), caller);
        Self(nonce)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        redeem(&self.0);
    }
}

/// Returns the admitted gRPC caller for which this process's gateway sent a Hello with `nonce`, at most once.
pub(crate) fn redeem(nonce: &[u8]) -> Option<Peer> {
    callers().remove(&sha256::digest(nonce))
}

fn callers() -> MutexGuard<'static, BTreeMap<[u8; 32], Peer>> {
    CALLERS.lock()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::principal::Role;

    #[test]
    fn ticket_is_valid_once_and_until_it_is_dropped() {
        let caller = Peer {
            role: Role::Admin,
            certificate: None,
            address: None,
            tls: true,
            encrypted: true,
            region: "a".into(),
        };
        let issue = |byte| Ticket::issue([byte; 32], caller.clone());
        let ticket = issue(201);
        assert!(redeem(&[202; 32]).is_none() && redeem(&[]).is_none());
        assert_eq!(redeem(&ticket.0).unwrap(), caller);
        assert!(redeem(&ticket.0).is_none());
        drop(issue(203));
        assert!(redeem(&[203; 32]).is_none());
    }
}
