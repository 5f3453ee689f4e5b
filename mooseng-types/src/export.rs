//! Exports: the subtrees to which clients are confined, and the options that apply to them.

use core::net::IpAddr;
use std::fmt;

use crate::id::{CellId, InodeId};
use crate::network::Network;

/// The most exports that a cluster has.
pub const EXPORTS_MAX: usize = 512;
/// The most networks of one export. Any address range can be written with this many.
pub const EXPORT_NETWORKS_MAX: usize = 256;
/// The most networks of all exports together. They are part of the security policy, which every node stores.
pub const EXPORT_NETWORKS_TOTAL_MAX: usize = 2048;
/// Maximum length of an export's name in bytes.
pub const EXPORT_NAME_MAX: usize = 64;
/// Maximum length of an export's path in bytes.
pub const EXPORT_PATH_MAX: usize = 1024;
/// The name under which the shared client key is listed. No export may have it.
pub const CLIENT_KEY_NAME: &str = "client-key";
/// The default anonymous uid and gid: `nobody`.
pub const ANONYMOUS_ID: u32 = 65534;

/// Identifies an export. Certificates name it, so it is never reused. 0 is no export.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ExportId(u32);

impl ExportId {
    /// The id of an export that has yet to be created.
    pub const NEW: Self = Self(0);

    /// The id with this number; for codecs.
    #[must_use]
    pub const fn from_raw(raw: u32) -> Self {
        Self(raw)
    }

    /// Returns the raw number; for codecs.
    #[must_use]
    pub const fn raw(self) -> u32 {
        self.0
    }
}

impl fmt::Display for ExportId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Which callers act as an export's anonymous identity.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Squash {
    /// No caller.
    None,
    /// Those with uid 0 or gid 0.
    Root,
    /// Every caller.
    All,
}

impl Squash {
    /// Its name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Root => "root",
            Self::All => "all",
        }
    }
}

/// A subtree, and what its clients may do in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Export {
    /// Its id.
    pub id: ExportId,
    /// Its unique name.
    pub name: String,
    /// The absolute path of its directory when it was created. Only `root` is enforced.
    pub path: Vec<u8>,
    /// Its directory.
    pub root: InodeId,
    /// The cell in which `root` was resolved.
    pub cell: CellId,
    /// Whether all changes are refused.
    pub read_only: bool,
    /// Which callers act as the anonymous identity.
    pub squash: Squash,
    /// The anonymous uid; never 0.
    pub anon_uid: u32,
    /// The anonymous gid; never 0.
    pub anon_gid: u32,
    /// The networks from which clients may connect. Empty allows any address.
    pub networks: Vec<Network>,
    /// Increases with each change.
    pub generation: u64,
}

/// An invalid export.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExportError {
    /// The name is malformed.
    #[error(
        "{0:?} is not a valid export name: use 1 to {EXPORT_NAME_MAX} letters, digits and - _ ., first a letter or digit"
    )]
    Name(String),
    /// The name is [`CLIENT_KEY_NAME`].
    #[error("the name {CLIENT_KEY_NAME} stands for the shared client key: choose another name")]
    ReservedName,
    /// The path is relative or too long, or contains a NUL.
    #[error("the path of an export starts with / and has at most {EXPORT_PATH_MAX} bytes")]
    Path,
    /// The anonymous identity is root, or `-1`.
    #[error("the anonymous uid and gid must be between 1 and {}", u32::MAX - 1)]
    Anonymous,
    /// There are too many networks.
    #[error("an export has at most {EXPORT_NETWORKS_MAX} networks: use fewer, larger ones")]
    Networks,
    /// A network, or the squash mode, cannot be read.
    #[error("{0}")]
    Field(String),
}

impl Export {
    /// Returns a new export of a directory: writable, with root squashed, for any address.
    #[must_use]
    pub fn new(name: &str, path: &[u8], root: InodeId) -> Self {
        Self {
            id: ExportId::NEW,
            name: name.into(),
            path: path.into(),
            root,
            cell: root.cell(),
            read_only: false,
            squash: Squash::Root,
            anon_uid: ANONYMOUS_ID,
            anon_gid: ANONYMOUS_ID,
            networks: Vec::new(),
            generation: 0,
        }
    }

    /// Checks a name.
    ///
    /// # Errors
    ///
    /// [`ExportError`] if no export may have it.
    pub fn check_name(name: &str) -> Result<(), ExportError> {
        let is_valid = name.len() <= EXPORT_NAME_MAX
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
        if !is_valid {
            Err(ExportError::Name(name.chars().take(EXPORT_NAME_MAX + 1).collect()))
        } else if name.eq_ignore_ascii_case(CLIENT_KEY_NAME) {
            Err(ExportError::ReservedName)
        } else {
            Ok(())
        }
    }

    /// Checks all fields.
    ///
    /// # Errors
    ///
    /// [`ExportError`] for the first invalid field.
    pub fn check(&self) -> Result<(), ExportError> {
        Self::check_name(&self.name)?;
        let path = &self.path;
        if !path.starts_with(b"/") || path.len() > EXPORT_PATH_MAX || path.contains(&0) {
            Err(ExportError::Path)
        } else if [self.anon_uid, self.anon_gid].iter().any(|id| matches!(*id, 0 | u32::MAX)) {
            Err(ExportError::Anonymous)
        } else if self.networks.len() > EXPORT_NETWORKS_MAX {
            Err(ExportError::Networks)
        } else {
            Ok(())
        }
    }

    /// Whether a client may connect from this address.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        self.networks.is_empty() || self.networks.iter().any(|network| network.contains(address))
    }

    /// Returns the uid as which a caller acts.
    #[must_use]
    pub const fn squash_uid(&self, uid: u32) -> u32 {
        if self.squashes(uid) { self.anon_uid } else { uid }
    }

    /// Returns the gid as which a caller acts.
    #[must_use]
    pub const fn squash_gid(&self, gid: u32) -> u32 {
        if self.squashes(gid) { self.anon_gid } else { gid }
    }

    const fn squashes(&self, id: u32) -> bool {
        matches!((self.squash, id), (Squash::All, _) | (Squash::Root, 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export() -> Export {
        Export::new("home", b"/home", InodeId::from_raw(2))
    }

    #[test]
    fn invalid_fields_are_refused() {
        assert_eq!(export().check(), Ok(()));
        for name in ["", "-a", ".", "a/b", "a b", "é", "client-key", "Client-Key", &"a".repeat(65)] {
            assert!(Export { name: name.into(), ..export() }.check().is_err(), "{name}");
        }
        for path in [&b"home"[..], b"", b"/a\0", &[b'/'; EXPORT_PATH_MAX + 1]] {
            assert_eq!(Export { path: path.into(), ..export() }.check(), Err(ExportError::Path));
        }
        assert_eq!(Export { anon_uid: 0, ..export() }.check(), Err(ExportError::Anonymous));
        assert_eq!(Export { anon_gid: u32::MAX, ..export() }.check(), Err(ExportError::Anonymous));
        let networks = vec!["10.0.0.1".parse().unwrap(); EXPORT_NETWORKS_MAX + 1];
        assert_eq!(Export { networks, ..export() }.check(), Err(ExportError::Networks));
    }

    #[test]
    fn squash_maps_the_right_ids() {
        for (squash, expected) in [(Squash::None, [0, 5]), (Squash::Root, [7, 5]), (Squash::All, [7, 7])] {
            let export = Export { squash, anon_uid: 7, ..export() };
            assert_eq!([0, 5].map(|uid| export.squash_uid(uid)), expected);
        }
        assert_eq!(export().squash_gid(0), ANONYMOUS_ID);
    }
}
