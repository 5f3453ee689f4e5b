//! Asynchronous replication between the cells of a junction (`docs/design/mirrors.md`).
//!
//! - `peers`: who replicates from whom; `gathering`: which subscribers share a cut; `merge_gate`: when a member merges.
//! - `publisher` and `subscriber`: the two sides of a round; `message`: what they exchange; `window`: flow control.

mod gathering;
mod merge_gate;
mod message;
mod peers;
mod publisher;
mod subscriber;
#[cfg(test)]
mod tests;
mod window;

pub use self::gathering::{Gather, Gathering};
pub use self::merge_gate::{MergeGate, Subject};
pub use self::message::{Answer, Ask, AskId, Held, Page, Position, Read, StreamId};
pub use self::peers::{DEFAULT_INTERVAL, Peers, Source, peers};
pub use self::publisher::{Duties, Exported, Publisher, Release};
pub use self::subscriber::{Cut, Inputs, Outputs, Stage, Step, Subscriber};
pub use self::window::PAGE_BYTES;
