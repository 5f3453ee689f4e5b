//! Who has made a change.

use std::sync::Arc;

/// The most bytes of a client's name that are kept.
const CLIENT_MAX: usize = 255;
/// The most changes in a batch.
pub(crate) const USERS_MAX: usize = 1024;

/// The client and the user behind a change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Author {
    /// The client's name; empty if the masters acted by themselves, for an administrator or for another cell.
    pub client: Arc<str>,
    /// The user, as the client has stated it.
    pub user: Option<u32>,
}

impl Author {
    /// Returns an author, whose name is cut short if it is very long.
    #[must_use]
    pub fn new(client: &str, user: Option<u32>) -> Self {
        Self { client: client[..client.floor_char_boundary(CLIENT_MAX)].into(), user }
    }

    pub(crate) fn is_known(&self) -> bool {
        !self.client.is_empty() || self.user.is_some()
    }
}

/// The users behind a log entry: none, one for all its changes, or one for each change of its batch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Users(pub(crate) Vec<Option<u32>>);

impl Users {
    /// Returns the users. A list that is longer than the largest batch is replaced by an empty one.
    #[must_use]
    pub fn new(users: Vec<Option<u32>>) -> Self {
        if users.len() > USERS_MAX { Self::default() } else { Self(users) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the user of the change at this position of the batch.
    pub(crate) fn of(&self, position: usize) -> Option<u32> {
        if let [only] = self.0[..] { only } else { *self.0.get(position)? }
    }
}
