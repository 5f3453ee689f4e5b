//! Types for the masters' replies about names and attributes, and for cache results.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attr, InodeId};

/// The post-operation attributes of a namespace change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostOpAttrs<A = Attr> {
    /// The directories.
    pub attrs: Vec<A>,
    /// The other changed objects. Empty if the masters are of an earlier release.
    pub others: Vec<InodeId>,
    /// Whether the directory is delegated to this client (see [`MetaCache::make`](super::MetaCache::make)).
    pub delegated: bool,
}

/// A dentry: a directory, a name and its target.
pub type Dentry = (InodeId, Bytes, Target);

/// The target of a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// This object.
    To(InodeId),
    /// There is no such name.
    Nowhere,
    /// An unknown object.
    Somewhere,
}

/// The masters' reply about an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AttrReply<A = Attr> {
    /// Its attributes.
    pub attr: A,
    /// Whether it is under a read lease.
    pub leased: bool,
    /// Whether the new object is delegated. For a file, this client may defer write-back until a recall (see
    /// [`MetaCache::is_delegated`](super::MetaCache::is_delegated)); for a directory, it may create names locally.
    pub delegated: bool,
}

/// The cached state of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CachedAttr<A = Attr> {
    /// Its attributes.
    pub attr: A,
    /// The client's stamp of the request.
    pub asked: u64,
    /// The remaining validity; [`Duration::MAX`] under a read lease.
    pub left: Duration,
}

impl<A> CachedAttr<A> {
    /// Whether the object is under a read lease.
    #[must_use]
    pub fn is_leased(&self) -> bool {
        self.left == Duration::MAX
    }
}

/// The result of a lookup in the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LookupResult<A = Attr> {
    /// The name refers to this object.
    Found(CachedAttr<A>),
    /// There is no such name.
    Absent,
    /// The masters have to be asked.
    Unknown,
}
