//! Finds a master that responds, in a list of which many may be gone.

use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use super::FrameStream;
use crate::handshake::{Caller, HANDSHAKE_MAX};

/// How long the other attempts outlast the first success.
const SLICE: Duration = Duration::from_millis(50);

/// Connects to all `masters` at once, and reorders them: first the leader that the fastest one names, then that fastest
/// one, and then the rest. Only a master that admits the caller counts. The order stays if none does.
#[doc(hidden)]
pub fn prefer_responding(masters: &mut [String], caller: &Caller) {
    let first = OnceLock::new();
    let attempt = |address: &String| {
        let connected =
            FrameStream::connect_while(address, caller, HANDSHAKE_MAX, SLICE, &mut || first.get().is_none());
        if let Ok((_, reply)) = connected {
            first.get_or_init(|| (reply.leader_address, address.clone()));
        }
    };
    thread::scope(|scope| {
        for address in masters.iter() {
            // Without a thread, the address only keeps its place.
            drop(thread::Builder::new().name("connect".into()).spawn_scoped(scope, || attempt(address)));
        }
    });
    if let Some((leader, responding)) = first.get() {
        // `false` sorts first, and the sort is stable.
        masters.sort_by_key(|address| (address != leader, address != responding));
    }
}
