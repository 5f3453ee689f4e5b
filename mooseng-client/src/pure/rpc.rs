//! RPC policy without sockets, threads or clocks: request numbers, the leader hint, retries, server liveness,
//! congestion, windows, timers and the choice of a master for follower reads.

mod backoff;
pub(crate) mod congestion;
pub(crate) mod failed_servers;
mod ids;
mod leader;
pub(crate) mod liveness;
mod renewal;
mod retry;
mod router;
pub(crate) mod silence;
mod timers;
pub(crate) mod window;

pub use self::backoff::Backoff;
pub use self::ids::RequestIds;
pub(crate) use self::leader::MASTERS_MAX;
pub use self::leader::{LeaderHint, LeaderView};
#[doc(hidden)]
pub use self::renewal::{AcrossSessions, WithinSession};
pub use self::retry::{Kind, Next, Retry};
pub(crate) use self::router::LogPosition;
pub use self::router::ReadRouter;
pub use self::timers::Timers;
