//! The invariants of what workers decide to destroy. They are checked before anything is proposed or sent.

use mooseng_meta::{Command, MetaState, RepairCommand};
use mooseng_types::validate::Violation;
use mooseng_types::{ReplicaId, ServerId, invariant};

use super::{Jobs, ServerCommand};
use crate::registry::sessions::Sessions;
use crate::repair::Ledger;

impl Jobs {
    pub(super) fn validate(
        &self,
        state: &MetaState,
        sessions: &Sessions,
        ledger: &Ledger,
    ) -> Result<(), Violation> {
        let may_remove = |server: ServerId, replica: ReplicaId| {
            let chunk = replica.chunk();
            let is_listed = state
                .chunk(chunk)
                .is_some_and(|row| row.layout.replicas(chunk).any(|listed| listed == (server, replica)));
            invariant!(!is_listed, "{replica:?} is removed from server {server}, which its row lists");
            Ok(())
        };
        for command in &self.server_commands {
            match command {
                ServerCommand::Delete(server, replicas) => {
                    replicas.iter().try_for_each(|replica| may_remove(*server, *replica))?
                }
                // Only full copies are checked. A shard may be quarantined while its row lists it, if it contradicts
                // the other shards.
                ServerCommand::Quarantine(server, copies, _) => {
                    let full = copies.iter().filter(|copy| copy.0.is_full_copy());
                    for copy in full {
                        may_remove(*server, copy.0)?;
                    }
                }
                _ => continue,
            }
            invariant!(!ledger.holds_deletions, "copies are removed before a restore is confirmed");
        }
        for command in &self.commands {
            let Command::Repair(RepairCommand::ReapOrphans { inodes }) = command else { continue };
            invariant!(!ledger.holds_deletions, "files are reaped before a restore is confirmed");
            invariant!(
                !sessions.unconfirmed().is_unconfined,
                "files are reaped before all sessions have reported"
            );
            invariant!(!inodes.iter().any(|inode| sessions.is_open(*inode)), "an open file is reaped");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkId, InodeId, SessionId};

    use super::*;
    use crate::invariants::assert_violates;
    use crate::service::tests::leases::held;

    #[test]
    fn removal_of_a_needed_copy_is_detected() {
        let (leader, _, grant) = held();
        let state = leader.core.state();
        let sessions = Sessions::default();
        let mut ledger = Ledger::default();
        let deleting = |chunk| {
            let server = ServerId::from_raw(1);
            let copy = ReplicaId::full_copy(ChunkId::from_raw(chunk));
            Jobs { server_commands: vec![ServerCommand::Delete(server, vec![copy])], ..Jobs::default() }
        };
        assert_violates(deleting(grant.chunk).validate(state, &sessions, &ledger), "its row lists");
        assert_eq!(deleting(grant.chunk + 1).validate(state, &sessions, &ledger), Ok(()));
        ledger.holds_deletions = true;
        assert_violates(deleting(grant.chunk + 1).validate(state, &sessions, &ledger), "restore");
    }

    #[test]
    fn reaping_of_a_file_that_may_be_open_is_detected() {
        let (leader, inode, _) = held();
        let inode = InodeId::from_raw(inode);
        let session = SessionId::from_raw(1);
        let jobs = Jobs {
            commands: vec![RepairCommand::ReapOrphans { inodes: vec![inode] }.into()],
            ..Jobs::default()
        };
        let validate = |sessions: &Sessions| jobs.validate(leader.core.state(), sessions, &Ledger::default());
        let mut sessions = Sessions::default();
        sessions.known(session, [1; 16], leader.now.mono);
        assert_violates(validate(&sessions), "have reported");
        sessions.list_open(session, 1, [inode]);
        assert_violates(validate(&sessions), "an open file");
        sessions.release(session, inode, 2);
        assert_eq!(validate(&sessions), Ok(()));
    }
}
