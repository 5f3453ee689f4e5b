//! Checks that file locks belong to existing sessions and objects, and that none conflict.

use mooseng_types::FormatVersion;

use super::Findings;
use crate::locks::Locks;

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    let locks = match Locks::load(&state.tables.rows) {
        Ok(locks) => locks,
        Err((key, error)) => {
            return findings.require(false, || format!("lock row {key} is damaged: {error}"));
        }
    };
    findings.require(locks == state.tables.locks, || "the locks in memory differ from their rows".into());
    findings.require(state.format_version() >= FormatVersion::POSIX || locks == Locks::default(), || {
        format!("there are lock rows at format version {}", state.format_version())
    });
    for (inode, file) in &locks.files {
        // An inode number in the range of snapshots has no inode row of its own, and is exempt.
        findings.require(findings.exists(*inode) || mooseng_types::snapshot::is_in_range(*inode), || {
            format!("{inode} has locks, but does not exist")
        });
        // A client may return conflicting locks of its own, which harm no other client.
        let conflict = file
            .table
            .iter()
            .find(|lock| file.table.conflicts(lock).any(|other| other.owner.session != lock.owner.session));
        findings.require(conflict.is_none(), || format!("{inode} has conflicting locks: {conflict:?}"));
    }
    for (&(session, inode), &count) in &locks.lock_counts {
        // A count of 0 stands for the delegation, which excludes the locks of all sessions. So the session of such a
        // count must be the delegate, and a file with any other count must have none.
        let is_consistent = locks.delegate(inode) == (count == 0).then_some(session);
        findings.require(is_consistent, || format!("{inode} is delegated, but {session} also holds it"));
    }
    let holders = locks.lock_counts.keys().chain(&locks.revoked).map(|(session, _)| session);
    for session in holders.chain(locks.fences.keys()) {
        findings.require(state.session_table().session_exists(*session), || {
            format!("{session} has lock rows, but has ended")
        });
    }
}
