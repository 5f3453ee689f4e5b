//! What a cell needs of the things that all cells share. The root cell's leader consults it before it removes a server
//! or a class, or raises the format version.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_meta::RootPosition;
use mooseng_types::{ClassId, FormatVersion, ServerId};

/// A part of a cell's report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dependencies {
    /// The cell's inherited rows equal those of the root cell at this position.
    pub inherited: RootPosition,
    /// The servers that are draining according to the cell's log, and on which it has no copy.
    pub drained: BTreeSet<ServerId>,
    /// The number of objects in each class that has any, except the default class.
    pub class_objects: BTreeMap<ClassId, u64>,
    /// The highest format version that the leader and its connected clients support.
    pub highest: FormatVersion,
    /// Some of the clients that have a session and are not connected.
    pub missing: Vec<String>,
    /// Some of the clients that limit `highest`.
    pub behind: Vec<String>,
}
