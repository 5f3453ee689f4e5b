//! The former `session` module, whose items are in `rpc`, `lease`, `cache` and `writeback`.

pub use crate::pure::cache::{IN_FLIGHT, MetaCache};
pub use crate::pure::lease::{Closed, OpenFiles, OpenList, Recalls};
pub use crate::pure::rpc::{Backoff, Kind, Next, RequestIds, Retry};

#[deprecated(note = "use `cache::RequestStamp`")]
pub type Asked = crate::pure::cache::RequestStamp;
#[deprecated(note = "use `rpc::LeaderHint`")]
pub type Belief = crate::pure::rpc::LeaderHint;
#[deprecated(note = "use `rpc::LeaderView`")]
pub type Believed = crate::pure::rpc::LeaderView;
#[deprecated(note = "use `cache::AppliedOp`")]
pub type Done = crate::pure::cache::AppliedOp;
#[deprecated(note = "use `cache::EndedLease`")]
pub type Ended = crate::pure::cache::EndedLease;
#[deprecated(note = "use `cache::Invalidation`")]
pub type ForeignChange<'a> = crate::pure::cache::Invalidation<'a>;
#[deprecated(note = "use `writeback::DirtyFiles`")]
pub type HeldFiles<T> = crate::pure::writeback::DirtyFiles<T>;
#[deprecated(note = "use `cache::CachedAttr`")]
pub type Known = crate::pure::cache::CachedAttr;
#[deprecated(note = "use `cache::Target`")]
pub type Leads = crate::pure::cache::Target;
#[deprecated(note = "use `cache::PostOpAttrs`")]
pub type Left = crate::pure::cache::PostOpAttrs;
#[deprecated(note = "use `cache::LookupResult`")]
pub type Looked = crate::pure::cache::LookupResult;
#[deprecated(note = "use `cache::Dentry`")]
pub type Name = crate::pure::cache::Dentry;
#[deprecated(note = "use `writeback::OpResult`")]
pub type OwnAnswer = crate::pure::writeback::OpResult;
#[deprecated(note = "use `writeback::DelegatedOp`")]
pub type OwnChange = crate::pure::writeback::DelegatedOp;
#[deprecated(note = "use `writeback::OpQueue`")]
pub type OwnChanges<T> = crate::pure::writeback::OpQueue<T>;
#[deprecated(note = "use `writeback::EntryName`")]
pub type Place = crate::pure::writeback::EntryName;
#[deprecated(note = "use `writeback::RejectedOp`")]
pub type RefusedChange = crate::pure::writeback::RejectedOp;
#[deprecated(note = "use `cache::KernelLease`")]
pub type Sublease = crate::pure::cache::KernelLease;
#[deprecated(note = "use `cache::AttrReply`")]
pub type ToldAttr = crate::pure::cache::AttrReply;
#[deprecated(note = "use `writeback::OpKind`")]
pub type What = crate::pure::writeback::OpKind;
#[deprecated(note = "use `cache::OpTime`")]
pub type When = crate::pure::cache::OpTime;
