//! A network namespace for a peer, whose daemons use fixed ports. Mounts and pids are shared with the host.

mod delay;

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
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

/// Starts a peer's daemon in a directory and a process group of its own. Its log is beside the directory.
pub(super) fn spawn(command: &mut Command, directory: &Path) -> Result<Child> {
    fs::create_dir_all(directory)?;
    let log = File::create(directory.with_extension("log"))?;
    command.current_dir(directory).process_group(0);
    Ok(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?)
}

/// Puts this round-trip time between all programs in the namespace, which use `address`.
pub(super) fn delay(namespace: &Namespace, address: &str, rtt: Duration) -> Result<()> {
    namespace.within(|| delay::start(address, rtt))
}
