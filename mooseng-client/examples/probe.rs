//! Measures when starting masters begin to reply.
//! `cargo run --release -p mooseng-client --example probe -- KEY MASTERS DIRECTORY NAME SECONDS`
//!
//! KEY is the client key file, MASTERS are comma-separated addresses, DIRECTORY is an inode number and NAME a file in
//! it. Prints `probing`, then `hello ADDRESS TIME` when a master first accepts a connection and `lookup TIME` when the
//! file is first found, with times in microseconds since 1970. Exits when all have happened, or fails after SECONDS.
//! `cargo xtask bench --suite million` runs it.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, SystemClock, nonce};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::format_version::SUPPORTED;

const USAGE: &str = "usage: probe KEY MASTERS DIRECTORY NAME SECONDS";
/// The pause between attempts; the measured times are at least ten times longer.
const PAUSE: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [key, masters, directory, name, seconds] = arguments.as_slice() else { anyhow::bail!(USAGE) };
    let lookup = pb::LookupRequest {
        parent: directory.parse().context(USAGE)?,
        name: name.clone().into_bytes().into(),
        ..Default::default()
    };
    let hello = pb::Hello::new(pb::Role::Client, "probe", None, SUPPORTED);
    let key = Secret::load(Path::new(key), USAGE)?;
    let caller = Caller::new(hello, PrincipalKey::new(key.bytes()), nonce);
    let deadline = Instant::now() + Duration::from_secs(seconds.parse().context(USAGE)?);
    let masters: Vec<&str> = masters.split(',').collect();
    let caller = &caller;
    say("probing")?;
    std::thread::scope(|scope| {
        let greeted: Vec<_> = masters
            .iter()
            .map(|master| {
                scope.spawn(move || {
                    let at = first(deadline, || connect(master, caller).is_some())?;
                    say(&format!("hello {master} {at}"))
                })
            })
            .collect();
        let at = first(deadline, || masters.iter().any(|master| finds(master, caller, &lookup)))?;
        say(&format!("lookup {at}"))?;
        for thread in greeted {
            thread.join().map_err(|_| anyhow::anyhow!("a prober panicked"))??;
        }
        Ok(())
    })
}

fn say(line: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{line}").context("print")
}

/// Returns the time when `happens` first returns true.
fn first(deadline: Instant, happens: impl Fn() -> bool) -> anyhow::Result<u128> {
    while !happens() {
        anyhow::ensure!(Instant::now() < deadline, "the masters did not reply in time");
        SystemClock::default().sleep(PAUSE);
    }
    Ok(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_micros())
}

fn connect(master: &str, caller: &Caller) -> Option<FrameStream> {
    FrameStream::connect(master, caller, TIMEOUT).ok().map(|(stream, _)| stream)
}

fn finds(master: &str, caller: &Caller, lookup: &pb::LookupRequest) -> bool {
    connect(master, caller).is_some_and(|mut stream| stream.call(lookup, &[], TIMEOUT).is_ok())
}
