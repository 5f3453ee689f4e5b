//! A network namespace for a peer, whose daemons use fixed ports. Mounts and pids are shared with the host.

mod delay;

use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::network::Namespace;

const LIMIT: Duration = Duration::from_secs(20);

/// Creates the namespace of a peer. Its loopback interface also gets `addresses`.
pub(super) fn create(peer: &str, addresses: &[&str]) -> Result<Namespace> {
    let namespace =
        Namespace::create().with_context(|| format!("the peer {peer} needs a network namespace"))?;
    for address in addresses {
        namespace.run(&format!("ip address add {address}/32 dev lo"))?;
    }
    Ok(namespace)
}

/// Puts this round-trip time between all programs in the namespace, which use `address`.
pub(super) fn delay(namespace: &Namespace, address: &str, rtt: Duration) -> Result<()> {
    namespace.within(|| delay::start(address, rtt))
}
