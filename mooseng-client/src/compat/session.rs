//! The former `session` module, whose items are in `rpc`, `lease`, `cache` and `writeback`.

pub use crate::cache::{IN_FLIGHT, MetaCache};
pub use crate::lease::{Closed, OpenFiles, OpenList, Recalls};
pub use crate::rpc::{Backoff, Kind, Next, RequestIds, Retry};

#[deprecated(note = "use `cache::RequestStamp`")]
pub type Asked = crate::cache::RequestStamp;
#[deprecated(note = "use `rpc::LeaderHint`")]
pub type Belief = crate::rpc::LeaderHint;
#[deprecated(note = "use `rpc::LeaderView`")]
pub type Believed = crate::rpc::LeaderView;
#[deprecated(note = "use `cache::AppliedOp`")]
pub type Done = crate::cache::AppliedOp;
#[deprecated(note = "use `cache::EndedLease`")]
pub type Ended = crate::cache::EndedLease;
#[deprecated(note = "use `cache::Invalidation`")]
pub type ForeignChange<'a> = crate::cache::Invalidation<'a>;
#[deprecated(note = "use `writeback::DirtyFiles`")]
pub type HeldFiles<T> = crate::writeback::DirtyFiles<T>;
#[deprecated(note = "use `cache::CachedAttr`")]
pub type Known = crate::cache::CachedAttr;
#[deprecated(note = "use `cache::Target`")]
pub type Leads = crate::cache::Target;
#[deprecated(note = "use `cache::PostOpAttrs`")]
pub type Left = crate::cache::PostOpAttrs;
#[deprecated(note = "use `cache::LookupResult`")]
pub type Looked = crate::cache::LookupResult;
#[deprecated(note = "use `cache::Dentry`")]
pub type Name = crate::cache::Dentry;
#[deprecated(note = "use `writeback::OpResult`")]
pub type OwnAnswer = crate::writeback::OpResult;
#[deprecated(note = "use `writeback::DelegatedOp`")]
pub type OwnChange = crate::writeback::DelegatedOp;
#[deprecated(note = "use `writeback::OpQueue`")]
pub type OwnChanges<T> = crate::writeback::OpQueue<T>;
#[deprecated(note = "use `writeback::EntryName`")]
pub type Place = crate::writeback::EntryName;
#[deprecated(note = "use `writeback::RejectedOp`")]
pub type RefusedChange = crate::writeback::RejectedOp;
#[deprecated(note = "use `cache::KernelLease`")]
pub type Sublease = crate::cache::KernelLease;
#[deprecated(note = "use `cache::AttrReply`")]
pub type ToldAttr = crate::cache::AttrReply;
#[deprecated(note = "use `writeback::OpKind`")]
pub type What = crate::writeback::OpKind;
#[deprecated(note = "use `cache::OpTime`")]
pub type When = crate::cache::OpTime;
