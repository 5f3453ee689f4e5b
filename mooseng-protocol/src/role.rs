//! Node roles, which determine the requests that a node may send.

use std::fmt;

use crate::pb;

/// A node's role in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A mount, or a program that uses the client's library.
    Client,
    /// A master.
    Master,
    /// A chunkserver.
    Chunkserver,
    /// The administrator's command line.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Client, Self::Master, Self::Chunkserver, Self::Admin];

    /// Converts a wire role; `None` if it is unknown.
    #[must_use]
    pub fn from_wire(role: pb::Role) -> Option<Self> {
        match role {
            pb::Role::Unknown => None,
            pb::Role::Client => Some(Self::Client),
            pb::Role::Master => Some(Self::Master),
            pb::Role::Chunkserver => Some(Self::Chunkserver),
            pb::Role::Admin => Some(Self::Admin),
        }
    }

    /// Returns the role's name, used for display and key derivation.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Master => "master",
            Self::Chunkserver => "chunkserver",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl From<Role> for pb::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Client => Self::Client,
            Role::Master => Self::Master,
            Role::Chunkserver => Self::Chunkserver,
            Role::Admin => Self::Admin,
        }
    }
}
