//! Former names of items in `chunk`, `file` and `messages`. Those modules re-export them.

pub use crate::messages::names::{
    delegated_op as own_change, invalidations as foreign_changes, op_result as own_answer,
};
pub use crate::messages::{sync_shard as sync_part, write_shard as write_part};

#[deprecated(note = "use `chunk::PatchBase`")]
#[doc(hidden)]
pub type Below = crate::pure::chunk::PatchBase;
#[deprecated(note = "use `chunk::GrantedShards`")]
#[doc(hidden)]
pub type GrantedParts = crate::pure::chunk::GrantedShards;
#[deprecated(note = "use `file::ReadRequest`")]
#[doc(hidden)]
pub type Ask = crate::pure::file::ReadRequest;
#[deprecated(note = "use `file::EventTime`")]
#[doc(hidden)]
pub type At = crate::pure::file::EventTime;
#[deprecated(note = "use `file::AwaitChange`")]
#[doc(hidden)]
pub type Explained = crate::pure::file::AwaitChange;
#[deprecated(note = "use `file::LeaseRelease`")]
#[doc(hidden)]
pub type GiveBack = crate::pure::file::LeaseRelease;
#[deprecated(note = "use `file::Syscall`")]
#[doc(hidden)]
pub type Occasion = crate::pure::file::Syscall;
#[deprecated(note = "use `file::HedgePolicy`")]
#[doc(hidden)]
pub type Pace = crate::pure::file::HedgePolicy;
#[deprecated(note = "use `file::ReadReply`")]
#[doc(hidden)]
pub type PartAnswer = crate::pure::file::ReadReply;
#[deprecated(note = "use `file::RangeRead`")]
#[doc(hidden)]
pub type PartRead = crate::pure::file::RangeRead;
#[deprecated(note = "use `file::RangeStep`")]
#[doc(hidden)]
pub type PartStep = crate::pure::file::RangeStep;
#[deprecated(note = "use `file::FileOptions`")]
#[doc(hidden)]
pub type Rules = crate::pure::file::FileOptions;
#[deprecated(note = "use `file::ErrorCursor`")]
#[doc(hidden)]
pub type Told = crate::pure::file::ErrorCursor;
#[deprecated(note = "use `file::GrantParams`")]
#[doc(hidden)]
pub type Wish = crate::pure::file::GrantParams;
#[deprecated(note = "use `messages::WriteOptions`")]
#[doc(hidden)]
pub type WriteHow = crate::messages::WriteOptions;
