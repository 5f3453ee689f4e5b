//! Accounts for sessions by export, so that one export's clients cannot block the others. A client is *confined* if it
//! may reach only the tree of one export.

use std::collections::BTreeMap;

use mooseng_meta::MetaState;
use mooseng_protocol::principal::Principal;
use mooseng_types::{ExportId, InodeId, SessionId};

use super::{ClientId, Session, Sessions};

/// The beginning of the client id under which a confined client's sessions are stored. The export's id follows.
const CLIENT_PREFIX: [u8; 4] = *b"xprt";

/// Returns the id under which the sessions of an export's client are stored. A client chooses its id, but not the first
/// half of this one, so it cannot name a client of another export or an unconfined one.
pub(crate) fn stored_client(export: ExportId, client: ClientId) -> ClientId {
    let client = u128::from_be_bytes(client);
    // The first half of the result is the prefix and the export. The second is a 64-bit hash of the client's own id.
    let folded = ((client >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ client as u64;
    let prefix = u64::from(u32::from_be_bytes(CLIENT_PREFIX)) << 32 | u64::from(export.raw());
    (u128::from(prefix) << 64 | u128::from(folded)).to_be_bytes()
}

/// Returns the export of the client with this stored id, if it is confined.
pub(crate) fn export_of(client: &ClientId) -> Option<ExportId> {
    let id = client.strip_prefix(&CLIENT_PREFIX)?.first_chunk()?;
    Some(ExportId::from_raw(u32::from_be_bytes(*id)))
}

/// Sessions whose open files are unknown.
#[derive(Debug, Default)]
pub(crate) struct Unreported {
    /// Whether one of them is unconfined, and so may have any file open.
    pub(crate) is_unconfined: bool,
    /// The oldest such session of each export. It can have open every deleted file that a later one can, so it stands
    /// for all of them.
    oldest: BTreeMap<ExportId, SessionId>,
}

impl Unreported {
    /// Whether one of the sessions may have this deleted file open.
    pub(crate) fn may_hold(&self, state: &MetaState, inode: InodeId) -> bool {
        self.is_unconfined
            || self
                .oldest
                .iter()
                .any(|(export, session)| state.session_table().is_kept_for(inode, *export, *session))
    }
}

/// Returns the id under which the sessions of a connection's client are stored.
pub(crate) fn stored_client_of(from: &Principal) -> Option<ClientId> {
    let stored = |client| from.export().map_or(client, |id| stored_client(ExportId::from_raw(id), client));
    from.client.map(stored)
}

impl Sessions {
    /// Returns the active sessions whose open files are not known.
    pub(crate) fn unconfirmed(&self) -> Unreported {
        self.unreported(|session| !session.confirmed && session.lapse.is_none())
    }

    /// Returns the sessions, lapsed ones too, that have never sent this leader their open files.
    pub(crate) fn unlisted(&self) -> Unreported {
        self.unreported(|session| !session.listed)
    }

    fn unreported(&self, is_included: impl Fn(&Session) -> bool) -> Unreported {
        let mut found = Unreported::default();
        for (id, session) in self.sessions.iter().filter(|(_, session)| is_included(session)) {
            match export_of(&session.client) {
                Some(export) => _ = found.oldest.entry(export).or_insert(*id),
                None => found.is_unconfined = true,
            }
        }
        found
    }

    /// Returns the number of an export's sessions, lapsed ones included.
    pub(crate) fn count_of(&self, export: ExportId) -> usize {
        self.sessions.values().filter(|session| export_of(&session.client) == Some(export)).count()
    }
}
