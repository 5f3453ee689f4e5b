//! Former names of items in `chunk`, `file` and `messages`. Those modules re-export them.

pub use crate::messages::names::{
    delegated_op as own_change, invalidations as foreign_changes, op_result as own_answer,
};
pub use crate::messages::{sync_shard as sync_part, write_shard as write_part};

#[deprecated(note = "use `chunk::PatchBase`")]
#[doc(hidden)]
pub type Below = crate::chunk::PatchBase;
#[deprecated(note = "use `chunk::GrantedShards`")]
#[doc(hidden)]
pub type GrantedParts = crate::chunk::GrantedShards;
#[deprecated(note = "use `file::ReadRequest`")]
#[doc(hidden)]
pub type Ask = crate::file::ReadRequest;
#[deprecated(note = "use `file::EventTime`")]
#[doc(hidden)]
pub type At = crate::file::EventTime;
#[deprecated(note = "use `file::AwaitChange`")]
#[doc(hidden)]
pub type Explained = crate::file::AwaitChange;
#[deprecated(note = "use `file::LeaseRelease`")]
#[doc(hidden)]
pub type GiveBack = crate::file::LeaseRelease;
#[deprecated(note = "use `file::Syscall`")]
#[doc(hidden)]
pub type Occasion = crate::file::Syscall;
#[deprecated(note = "use `file::HedgePolicy`")]
#[doc(hidden)]
pub type Pace = crate::file::HedgePolicy;
#[deprecated(note = "use `file::ReadReply`")]
#[doc(hidden)]
pub type PartAnswer = crate::file::ReadReply;
#[deprecated(note = "use `file::RangeRead`")]
#[doc(hidden)]
pub type PartRead = crate::file::RangeRead;
#[deprecated(note = "use `file::RangeStep`")]
#[doc(hidden)]
pub type PartStep = crate::file::RangeStep;
#[deprecated(note = "use `file::FileOptions`")]
#[doc(hidden)]
pub type Rules = crate::file::FileOptions;
#[deprecated(note = "use `file::ErrorCursor`")]
#[doc(hidden)]
pub type Told = crate::file::ErrorCursor;
#[deprecated(note = "use `file::GrantParams`")]
#[doc(hidden)]
pub type Wish = crate::file::GrantParams;
#[deprecated(note = "use `messages::WriteOptions`")]
#[doc(hidden)]
pub type WriteHow = crate::messages::WriteOptions;
