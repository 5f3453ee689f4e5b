//! Applies committed entries to the state.

use mooseng_meta::legacy::LoggedEntry;
use mooseng_meta::{ClusterCommand, Command, Entry, MetaState};
use mooseng_types::{FormatVersion, FormatVersions};

use super::membership::change::read_change;
use super::{Event, Group, Ticket, Unready};
use crate::raft::LogEntry;

/// The kind of an entry that carries a command; the others change the group.
const COMMAND: u8 = 0;

/// Whether an entry from another master can be applied. A committed entry that cannot be applied aborts the process.
pub(super) fn is_readable(logged: &LogEntry, levels: FormatVersions) -> bool {
    match logged.kind {
        COMMAND if logged.data.is_empty() => true,
        COMMAND => match LoggedEntry::decode(&logged.data) {
            Ok(decoded) => raised_by(&decoded.entry).is_none_or(|level| levels.has(level)),
            Err(_) => false,
        },
        _ => read_change(logged).is_some(),
    }
}

/// Returns the format version to which an entry raises the cluster, if any.
fn raises_to(logged: &LogEntry) -> Option<FormatVersion> {
    if logged.kind != COMMAND || logged.data.is_empty() {
        return None;
    }
    raised_by(&Entry::decode(&logged.data).ok()?)
}

fn raised_by(entry: &Entry) -> Option<FormatVersion> {
    match entry.command {
        Command::Cluster(ClusterCommand::RaiseLevel { level }) => Some(level),
        _ => None,
    }
}

/// Returns the format version needed to continue with this store and log, which may hold an unapplied entry that raises
/// the format version.
#[must_use]
pub fn required_version(state: &MetaState, log: &[LogEntry]) -> FormatVersion {
    let waiting = log.iter().filter(|entry| entry.index > state.applied_index());
    waiting.filter_map(raises_to).fold(state.format_version(), FormatVersion::max)
}

impl Group {
    /// Applies a committed entry, and reports the outcome to its originator if this master has proposed it.
    pub(super) fn apply(&mut self, logged: &LogEntry) {
        let own_ticket = match self.waiting.remove(&logged.index) {
            Some((term, ticket)) if term == logged.term => ticket,
            // Another leader has put its own entry at this index. The originator must not get that entry's response.
            Some((_, Some(ticket))) => {
                self.events.push(Event::Refused(ticket, Unready::Replaced));
                None
            }
            Some((_, None)) | None => None,
        };

        match logged.kind {
            // A new leader begins its term with an empty entry.
            COMMAND if logged.data.is_empty() => self.state.skip(logged.index),
            COMMAND => self.apply_command(logged, own_ticket),
            _ => {
                self.apply_change(logged);
                if let Some(ticket) = own_ticket {
                    self.events.push(Event::Changed(ticket));
                }
            }
        }

        self.node.applied(logged.index);
        self.digests.record(logged.index, self.state.digest());
    }

    fn apply_command(&mut self, logged: &LogEntry, ticket: Option<Ticket>) {
        match LoggedEntry::decode(&logged.data) {
            Ok(decoded) => {
                let response = self.state.apply_committed(logged.index, &decoded);
                let entry = decoded.entry;
                let touched = self.state.take_touched();
                let session = entry.request.map(|request| request.id.session);
                self.events.push(Event::Applied {
                    index: logged.index,
                    command: entry.command,
                    response,
                    session,
                    ticket,
                    touched,
                });
            }
            Err(error) => {
                // A majority committed an entry that this release cannot decode. Skipping it would make this replica
                // diverge permanently.
                tracing::error!(%error, index = logged.index, "a committed entry cannot be read; run the same release on all masters");
                std::process::abort();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mooseng_meta::MemoryStore;
    use mooseng_types::{CellId, SessionId, TimeNs};

    use super::*;

    #[test]
    fn required_version_includes_unapplied_entries() {
        let mut state = MetaState::open(Arc::new(MemoryStore::new()), CellId::ROOT).unwrap();
        state.skip(7);
        let entry = |index, command: Command| {
            let data = Entry { stamp: TimeNs::from_raw(0), request: None, command }.encode();
            LogEntry { term: 1, index, kind: 0, data: data.into() }
        };
        let raise = || ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY }.into();
        let other = || ClusterCommand::CloseSession { session: SessionId::from_raw(9) }.into();
        assert_eq!(required_version(&state, &[]), FormatVersion::FIRST);
        assert_eq!(required_version(&state, &[entry(8, other())]), FormatVersion::FIRST);
        assert_eq!(
            required_version(&state, &[entry(8, other()), entry(9, raise())]),
            FormatVersion::IDENTITY
        );
        assert_eq!(required_version(&state, &[entry(7, raise())]), FormatVersion::FIRST, "the state has it");
    }
}
