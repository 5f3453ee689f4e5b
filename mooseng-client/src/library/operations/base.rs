//! What nearly every part of a client is built from.

use std::sync::Arc;

use super::Resources;
use super::admission::Admission;
use super::inode_table::InodeTable;
use super::services::Services;

/// The runtime, and the two parts that nearly all others use.
pub(crate) struct Base<'a> {
    pub(super) shared: &'a Resources,
    pub(super) services: Services,
    pub(super) admission: Arc<Admission>,
    pub(super) inodes: Arc<InodeTable>,
}
