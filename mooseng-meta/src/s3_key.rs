//! The access keys of S3 gateways (docs/design/s3.md). Their secrets are derived, and not stored.

use mooseng_types::{ExportId, TimeNs};

/// What the holder of a key may act as.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct S3Key {
    pub id: u64,
    /// `None` is the whole file system.
    pub export: Option<ExportId>,
    pub uid: u32,
    pub gid: u32,
    pub created: TimeNs,
    /// The number of the security policy that added it.
    pub since: u64,
}

impl S3Key {
    pub const COUNT_MAX: usize = 1024;
}
