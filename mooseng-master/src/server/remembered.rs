//! Keeps the members' addresses in the data directory: for the host's clients, and for a start with damaged data, which
//! must know whether other masters have a copy.

use mooseng_env::FsDisk;
use mooseng_env::known_masters::KnownMasters;

use crate::config::Config;
use crate::group::Group;

#[derive(Debug)]
pub(super) struct SavedAddresses {
    file: KnownMasters,
    configured: Vec<String>,
    stored: Vec<String>,
}

impl SavedAddresses {
    pub(super) fn new(config: &Config) -> Self {
        let configured = config.peers.iter().map(|peer| peer.address.clone()).collect();
        Self { file: KnownMasters::in_data(&config.data), configured, stored: Vec::new() }
    }

    /// Uses the disk only after a change of the members. The next call retries a failed write.
    pub(super) fn follow(&mut self, root: &Group) {
        let current: Vec<_> = root.members().members.iter().map(|member| member.address.clone()).collect();
        if current != self.stored && self.file.update(&FsDisk, &self.configured, &current).is_ok() {
            self.stored = current;
        }
    }
}
