//! Sends the chunkservers the commands that void write tokens from before the last snapshot or clone. A token outlasts
//! its lease, so it could otherwise change a chunk that has become shared. `write_lease::voiding` decides when.

use std::collections::BTreeMap;

use mooseng_meta::command::TreeCommand;
use mooseng_meta::{ClusterCommand, Command, ContentCommand, MetaState, Reply};
use mooseng_protocol::schema::{EndedLease, VoidTokens};
use mooseng_types::{FormatVersion, ServerId};

use super::SnapshotHandler;
use crate::group::Now;
use crate::service::tokens::unix_seconds;
use crate::write_lease::voiding::TOKEN_SECONDS;

/// Whether an applied command has made a snapshot or a clone.
pub(super) fn has_shared(command: &Command, response: &Reply) -> bool {
    match (command, response) {
        (Command::Content(ContentCommand::Share(_)), Reply::Attr(_)) => true,
        (Command::Cluster(ClusterCommand::Tree(tree_command)), Reply::Done) => {
            matches!(**tree_command, TreeCommand::Create(_))
        }
        // The reply to a step of a job is the number of chunks that the step has shared.
        (Command::Cluster(ClusterCommand::Tree(tree_command)), Reply::Changed(1..)) => {
            matches!(**tree_command, TreeCommand::AdvanceJob(_))
        }
        _ => false,
    }
}

fn command(state: &MetaState, since_unix_s: u64, ended: Vec<EndedLease>) -> VoidTokens {
    let cell = state.cell().raw().into();
    let expiring_before_unix_s = since_unix_s + TOKEN_SECONDS;
    VoidTokens { cell, expiring_before_unix_s, since_unix_s, ended }
}

impl SnapshotHandler<'_> {
    /// Voids the tokens of all ended leases, ahead of the reply to a snapshot or a clone.
    pub(super) fn protect_shared(&mut self, state: &MetaState, now: Now) {
        // If a voiding of all earlier tokens is due, it covers these leases. Otherwise each ended lease is named to the
        // servers of its chunk.
        let Some((since_unix_s, changed)) = self.work.voider.shared(now.mono) else {
            return self.void_tokens(state, now);
        };
        let mut by_server: BTreeMap<ServerId, Vec<EndedLease>> = BTreeMap::new();
        for chunk in changed {
            let Some(row) = state.chunk(chunk).filter(|row| row.lease.is_none()) else { continue };
            for (server, _) in row.layout.replicas(chunk) {
                let lease = EndedLease { chunk: chunk.raw(), version: row.granted.raw() };
                by_server.entry(server).or_default().push(lease);
            }
        }
        for (server, ended) in by_server {
            if let Some(conn) = self.cluster.registry.get(server).and_then(|server| server.conn) {
                self.recaller.out.push(conn, &command(state, since_unix_s, ended));
            }
        }
    }

    /// Voids all earlier tokens, or repeats that command, if either is due.
    pub(super) fn void_tokens(&mut self, state: &MetaState, now: Now) {
        if state.format_version() < FormatVersion::INTEGRITY {
            return;
        }
        let due =
            self.work.voider.poll(now.mono, unix_seconds(now), || state.shared_chunks().has_shared_chunks());
        let Some(since_unix_s) = due else { return };
        for conn in self.cluster.registry.iter().filter_map(|(_, server)| server.conn) {
            self.recaller.out.push(conn, &command(state, since_unix_s, Vec::new()));
        }
    }
}
