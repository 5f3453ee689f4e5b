//! RPC policy without sockets, threads or clocks: request numbers, the leader hint, retries and server liveness.

mod backoff;
mod ids;
mod leader;
pub(crate) mod liveness;
mod retry;

pub use self::backoff::Backoff;
pub use self::ids::RequestIds;
pub use self::leader::{LeaderHint, LeaderView};
pub use self::retry::{Kind, Next, Retry};
