//! Benchmarks attribute lookups without a mount, using many blocking callers with one connection each.
//! `cargo run --release -p mooseng-client --example lookups -- KEY MASTERS CALLERS FIRST COUNT SECONDS [list]`
//!
//! KEY is the client key file, and MASTERS are comma-separated addresses. Each caller repeatedly asks the leader for
//! the attributes of a random one of COUNT inodes starting at FIRST. Prints one line: operations, seconds, and the
//! median and 99th percentile latency in microseconds. `cargo xtask bench --suite million` runs it.
//!
//! With `list`, each request lists that inode instead, which must be a directory. Each process is one client, so two of
//! them show how fairly the leader serves.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy, nonce};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::format_version::SUPPORTED;

const USAGE: &str = "usage: lookups KEY MASTERS CALLERS FIRST COUNT SECONDS [list]";
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a leader before giving up.
const ELECTION_MAX: Duration = Duration::from_secs(5);
const BETWEEN_TRIES: Duration = Duration::from_millis(50);

const LISTED_ENTRIES: u32 = 256;

#[derive(Clone, Copy)]
enum Query {
    Attributes,
    Listing,
}

impl Query {
    fn send(self, stream: &mut FrameStream, inode: u64) -> anyhow::Result<()> {
        match self {
            Self::Attributes => {
                stream.call(&pb::GetAttrRequest { inode, ..Default::default() }, &[], TIMEOUT)?;
            }
            Self::Listing => {
                let request = pb::ReaddirRequest {
                    inode,
                    entries_max: LISTED_ENTRIES,
                    plus: true,
                    ..Default::default()
                };
                stream.call(&request, &[], TIMEOUT)?;
            }
        }
        Ok(())
    }
}

fn main() -> anyhow::Result<()> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    let query = match arguments.pop_if(|last| last == "list") {
        Some(_) => Query::Listing,
        None => Query::Attributes,
    };
    let [key, masters, callers, first, count, seconds] = arguments.as_slice() else { anyhow::bail!(USAGE) };
    let [callers, first, count, seconds] =
        [callers, first, count, seconds].map(|argument| argument.parse::<u64>());
    let first = first.context(USAGE)?;
    let count = count.context(USAGE)?.max(1);
    let mut hello = pb::Hello::new(pb::Role::Client, "lookups", None, SUPPORTED);
    let mut client_id = vec![0; 16];
    SystemEntropy.fill(&mut client_id);
    hello.client_id = client_id.into();
    let caller = Caller::new(hello, PrincipalKey::new(Secret::load(Path::new(key), USAGE)?.bytes()), nonce);
    let limit = Duration::from_secs(seconds.context(USAGE)?);
    let begun = Instant::now();
    let times = std::thread::scope(|scope| {
        let ask = || ask(masters, &caller, query, first, count, limit);
        let threads: Vec<_> = (0..callers.context(USAGE)?.clamp(1, 256)).map(|_| scope.spawn(ask)).collect();
        let mut times = Vec::new();
        for thread in threads {
            times.extend(thread.join().map_err(|_| anyhow::anyhow!("a caller panicked"))??);
        }
        anyhow::Ok(times)
    });
    let mut times = times?;
    let seconds = begun.elapsed().as_secs_f64();
    times.sort_unstable();
    let at = |part: usize| times.get(times.len() * part / 100).copied().unwrap_or_default().as_micros();
    let p50 = at(50);
    let p99 = at(99);
    writeln!(std::io::stdout(), "operations={} seconds={seconds:.3} p50_us={p50} p99_us={p99}", times.len())?;
    Ok(())
}

/// Sends requests one at a time and returns their latencies.
fn ask(
    masters: &str,
    caller: &Caller,
    query: Query,
    first: u64,
    count: u64,
    limit: Duration,
) -> anyhow::Result<Vec<Duration>> {
    let mut stream = leader(masters, caller)?;
    let begun = Instant::now();
    let mut times = Vec::new();
    while begun.elapsed() < limit {
        let inode = first + SystemEntropy.next_u64() % count;
        let start = Instant::now();
        // A leader that is unsure of its leadership refuses, and clients retry.
        if query.send(&mut stream, inode).is_err() {
            stream = leader(masters, caller)?;
            query.send(&mut stream, inode).context("repeat a request")?;
        }
        times.push(start.elapsed());
    }
    Ok(times)
}

/// Connects to the leader, waiting briefly if there is none.
fn leader(masters: &str, caller: &Caller) -> anyhow::Result<FrameStream> {
    let begun = Instant::now();
    while begun.elapsed() < ELECTION_MAX {
        for master in masters.split(',') {
            let (mut stream, _) = FrameStream::connect(master, caller, TIMEOUT)?;
            if stream.call(&pb::StatFsRequest {}, &[], TIMEOUT).is_ok() {
                return Ok(stream);
            }
        }
        SystemClock::default().sleep(BETWEEN_TRIES);
    }
    anyhow::bail!("no master leads")
}
