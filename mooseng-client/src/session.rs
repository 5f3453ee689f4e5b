//! The client's session logic, without sockets, threads or clocks: request numbers, the leader hint, retries, open
//! files and their reporting on resume, recalls, the metadata cache, and operations and content awaiting write-back.

pub(crate) mod backoff;
pub(crate) mod belief;
pub(crate) mod cache;
pub(crate) mod changes;
pub(crate) mod contents;
pub(crate) mod held_back;
pub(crate) mod ids;
pub(crate) mod listing;
pub(crate) mod opens;
pub(crate) mod own_change;
pub(crate) mod own_changes;
pub(crate) mod recalls;
mod rejections;
pub(crate) mod retry;
pub(crate) mod told;

pub use backoff::Backoff;
pub use belief::{Belief, Believed};
pub use cache::{Done, Ended, ForeignChange, IN_FLIGHT, MetaCache, Sublease, When};
pub use changes::Asked;
pub use held_back::HeldFiles;
pub use ids::RequestIds;
pub use opens::{Closed, OpenFiles, OpenList};
pub use own_change::{OwnAnswer, OwnChange, Place, RefusedChange, What};
pub use own_changes::OwnChanges;
pub use recalls::Recalls;
pub use retry::{Kind, Next, Retry};
pub use told::{Known, Leads, Left, Looked, Name, ToldAttr};
