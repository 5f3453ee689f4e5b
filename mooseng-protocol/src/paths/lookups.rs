//! Runs the system's resolver in the background, for all connections of this process.
//!
//! `getaddrinfo(3)` can be neither cancelled nor given a time limit. Its threads are therefore detached, so that a dead
//! name server cannot delay the end of a daemon. They own nothing, and end when no name is queued.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::names::{Lookup, NameTable, Resolver};

/// The most lookups at once.
const THREADS_MAX: usize = 16;

#[derive(Default)]
struct Lookups {
    names: NameTable,
    threads: usize,
    /// How many lookups have ended.
    ended: u64,
}

static LOOKUPS: LazyLock<Mutex<Lookups>> = LazyLock::new(Mutex::default);
static LOOKUP_ENDED: Condvar = Condvar::new();
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the time for the tables of this process.
pub(super) fn now() -> Duration {
    START.elapsed()
}

/// The names of this process.
pub(super) struct SystemResolver;

impl Resolver for SystemResolver {
    fn known(&mut self, address: &str, max_age: Duration, now: Duration) -> Lookup {
        let mut lookups = LOOKUPS.lock();
        let known = lookups.names.known(address, max_age, now);
        if lookups.threads < THREADS_MAX
            && let Some(name) = lookups.names.begin_next(now)
        {
            let for_thread = name.clone();
            match thread::Builder::new().name("lookup".into()).spawn(move || run(for_thread)) {
                Ok(_) => lookups.threads += 1,
                Err(error) => lookups.names.record(&name, Err(format!("start a thread: {error}")), now),
            }
        }
        known
    }
}

/// The body of a lookup thread: looks up `name`, and then queued names until none is left.
fn run(mut name: String) {
    loop {
        let result = look_up(&name).map_err(|error| error.to_string());
        let mut lookups = LOOKUPS.lock();
        lookups.names.record(&name, result, now());
        lookups.ended += 1;
        LOOKUP_ENDED.notify_all();
        let Some(next) = lookups.names.begin_next(now()) else {
            lookups.threads -= 1;
            return;
        };
        name = next;
    }
}

/// Returns a count for [`await_lookup`].
pub(super) fn ended() -> u64 {
    LOOKUPS.lock().ended
}

/// Waits up to `timeout` for any lookup to end, unless one has since [`ended`] returned `seen`.
pub(super) fn await_lookup(seen: u64, timeout: Duration) {
    LOOKUP_ENDED.wait_while_for(&mut LOOKUPS.lock(), |lookups| lookups.ended == seen, timeout);
}

/// Asks the system's resolver, which may block for many seconds. IPv4 addresses come first, because a server that listens
/// on a name makes the same choice.
pub(crate) fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    let mut found: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    }
    found.sort_by_key(SocketAddr::is_ipv6);
    Ok(found)
}
