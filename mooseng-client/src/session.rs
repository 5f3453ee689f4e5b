//! What a client is to the masters, as values without sockets, threads or clocks: the numbers of its requests, who leads,
//! what a failed try means, which files are open and what a resume says of them, what is recalled, what it may go by
//! without asking, and which changes and whose content it has yet to tell.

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
