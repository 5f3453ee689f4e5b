//! Cluster-wide settings and totals.

use std::collections::BTreeMap;

use mooseng_types::ClusterId;

/// The settings fixed at bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The cluster's identity.
    pub cluster: ClusterId,
    /// The default number of copies per chunk.
    pub copies: u8,
}

/// Values set by an administrator, as text, by name. Settings at their default are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct NamedValues(pub(crate) BTreeMap<String, String>);

/// Namespace totals, updated with every change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// Objects, including unlinked ones that are not yet reaped.
    pub inodes: u64,
    /// Sum of the lengths of all files, in bytes.
    pub used_bytes: u64,
    /// Chunks that belong to a file.
    pub chunks: u64,
}
