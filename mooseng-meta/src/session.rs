//! The rows of a session.

use mooseng_types::SessionId;

/// A registered client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionRow {
    /// Its id.
    pub session: SessionId,
    /// Host and mount point, for display.
    pub name: String,
    /// The client's random identity.
    pub client: [u8; 16],
}

/// The stored state of a session, apart from its requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SessionRecord {
    /// The client's random identity.
    pub(crate) client: [u8; 16],
    /// The display name.
    pub(crate) name: String,
}

/// The range of a session's stored replies. It changes with every request, so it is kept in memory, and written at each
/// *freeze*, when the changed rows are handed to the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Window {
    /// Replies below this number are discarded, and requests below it are refused.
    pub(crate) acked_below: u64,
    /// No reply above this number is stored, which saves a store lookup for nearly every request.
    pub(crate) highest: u64,
    /// Changed since the last freeze.
    pub(crate) dirty: bool,
}

/// Returns a session's name without the machine's id, which a mount appends so that it replaces only its own predecessor.
#[doc(hidden)]
#[must_use]
pub fn display_name(name: &str) -> &str {
    let is_id = |word: &str| word.len() == 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.rsplit_once(' ').filter(|(_, last)| is_id(last)).map_or(name, |(shown, _)| shown)
}
