//! The POSIX rules and the routing between cells, for the mount and for [`FileSystem`](crate::FileSystem).
//!
//! Each operation takes the caller's [`Ids`], makes the checks that no kernel has made for that caller, and calls the
//! cell's client. A front end only translates its requests, and keeps its own caches current (docs/design/fuse.md).

mod attrs;
mod cells;
mod fence;
mod files;
mod ids;
mod names;
mod outage;
mod permissions;
mod privileges;
mod races;
mod root;
pub(crate) mod time;
mod unreported;
mod user_namespace;
mod xattrs;

use std::fmt::Debug;
use std::sync::Arc;

use mooseng_types::{Attributes, FileKind, FsError, InodeId};

pub(crate) use self::cells::{Cells, check_same_cell};
pub use self::files::Allocation;
pub(crate) use self::files::OpenMode;
pub(crate) use self::ids::Ids;
#[cfg(feature = "fuse")]
pub(crate) use self::ids::Privilege;
pub(crate) use self::names::Name;
pub(crate) use self::outage::{LeaderOutcome, Outage};
pub(crate) use self::permissions::STICKY;
pub(crate) use self::privileges::Cause;
pub(crate) use self::root::Root;
pub(crate) use self::unreported::{Scope, Unreported};
use crate::Result;
use crate::library::operations::Client;

/// The caches of a front end, as far as the rules depend on them. The defaults suit a front end without any.
pub(crate) trait FrontEnd: Debug + Send + Sync {
    /// Whether a directory may have the sticky bit; `None` leaves that to the client's cache.
    fn may_be_sticky(&self, _directory: InodeId) -> Option<bool> {
        None
    }

    /// Whether the front end's own checks may have covered this object.
    fn has_seen(&self, _object: InodeId) -> bool {
        false
    }

    /// Reports a change of attributes that the operation's result does not show.
    fn changed(&self, _object: InodeId) {}

    /// Passes the file's buffered writes to the client.
    fn write_back(&self, _file: InodeId) {}

    /// Announces that the caller gets `ESTALE`, and must then resolve its path without caches.
    fn expect_retry(&self, _ids: Ids<'_>) {}
}

/// Which rules apply here.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EnabledChecks {
    pub(crate) has_acls: bool,
    /// Whether set-user-ID and set-group-ID are cleared here at a change of owner, rather than by a kernel.
    pub(crate) drops_privileges: bool,
    /// Whether a kernel checks permissions first.
    pub(crate) kernel_checks: bool,
}

/// The file system operations in one cell.
#[derive(Debug)]
pub(crate) struct CellFs {
    pub(crate) client: Arc<Client>,
    checks: EnabledChecks,
    front_end: Box<dyn FrontEnd>,
}

impl CellFs {
    pub(crate) fn new(
        client: Arc<Client>,
        checks: EnabledChecks,
        front_end: impl FrontEnd + 'static,
    ) -> Self {
        client.admission.trust_permission_checks();
        Self { client, checks, front_end: Box::new(front_end) }
    }
}

impl AsRef<Self> for CellFs {
    fn as_ref(&self) -> &Self {
        self
    }
}

pub(crate) fn require(is_met: bool, error: FsError) -> Result<()> {
    if is_met { Ok(()) } else { Err(error.into()) }
}

/// Returns dummy directory attributes in which only the inode number matters.
pub(crate) fn blank_directory(inode: InodeId) -> Attributes {
    Attributes::new(inode, FileKind::Directory).with(|attr| {
        attr.generation = 0;
        attr.mode = 0o755;
        attr.nlink = 2;
    })
}
