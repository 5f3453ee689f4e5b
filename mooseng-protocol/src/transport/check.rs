//! Measures the paths to a server for `mooseng network check`.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;

use super::FrameStream;
use super::exchange::knows_paths;
use super::probe::{self, ProbedConnection, STEP_TIMEOUT, describe};
use crate::frame::Header;
use crate::handshake::Caller;
use crate::limits::ECHO_BYTES_MAX;
use crate::paths::{AddressKind, Diagnosis, Path, SLOW_LOOKUP, Segments, diagnose, look_up};
use crate::principal::Role;
use crate::rpc::Rpc as _;
use crate::schema::{CheckPathsReply, CheckPathsRequest, EchoRequest, PathCheck, PathFault};
use crate::status::CallError;

/// The round-trip time is the shortest of this many echoes.
const ROUND_TRIPS: usize = 5;
/// A test of the throughput sends for `LOAD_TIME`, or for `LOAD_ROUND_TRIPS` round trips if that is longer, because TCP
/// needs those to reach its rate. It ends early after `LOAD_BYTES`, or after twice `STEP_TIMEOUT`.
const LOAD_TIME: Duration = Duration::from_millis(250);
const LOAD_ROUND_TRIPS: u32 = 20;
const LOAD_BYTES: usize = 256 << 20;
/// The echoes in flight. The first ones are short, so that a slow link ends the test soon.
const WINDOW: usize = 16;
const FIRST_ECHO_BYTES: usize = 2 << 10;

/// How much a check measures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    /// Everything but the throughput.
    Quick,
    /// Everything.
    Full,
}

/// Answers an administrator's request. It takes seconds.
pub fn serve_check(caller: &Caller, request: &CheckPathsRequest) -> Result<CheckPathsReply, CallError> {
    let paths = caller.paths();
    let Some(role) = paths.server(&request.server).and_then(|server| Role::from_wire(server.role())) else {
        let message = "the other server is down, has just started, or runs an earlier release".into();
        return Err(CallError::Rejected { message });
    };
    let Some(_permit) = paths.begin_check() else {
        return Err(CallError::Unavailable { message: "another check is running on this server".into() });
    };
    let depth = if request.measures_throughput { Depth::Full } else { Depth::Quick };
    Ok(CheckPathsReply { paths: check_paths(caller, &request.server, role, depth) })
}

/// Tests every address of the server with the address `first`, in the caller's order of preference.
#[must_use]
pub fn check_paths(caller: &Caller, first: &str, role: Role, depth: Depth) -> Vec<PathCheck> {
    let caller = caller.for_probes(role);
    let mut checks = Vec::new();
    let mut tested = Vec::new();
    let mut diagnosis = Diagnosis::new();
    for (kind, address) in caller.paths().addresses(first) {
        let mut check =
            PathCheck { address, is_storage: kind == AddressKind::Storage, ..PathCheck::default() };
        let paths = resolve(kind, &mut check);
        if let Some(passed) = open(&caller, first, &paths, &mut check, &mut diagnosis)
            && let Err(error) = measure(passed, depth, &mut check)
        {
            check.detail = describe(&error);
        }
        checks.push(check);
        tested.extend(paths);
    }
    caller.paths().record_check(first, role, &tested, diagnosis);
    checks
}

/// Asks the name servers, whatever this process has remembered.
fn resolve(kind: AddressKind, check: &mut PathCheck) -> Vec<Path> {
    let began = Instant::now();
    let found = look_up(&check.address);
    let took = began.elapsed();
    if check.address.parse::<std::net::SocketAddr>().is_err() {
        check.lookup_us = Some(micros(took));
    }
    match found {
        Ok(sockets) => {
            if took >= SLOW_LOOKUP {
                check.set_name_fault(PathFault::NameSlow);
            }
            let path =
                |socket| Path { address: check.address.clone(), kind, socket, segments: Segments::Full };
            sockets.into_iter().map(path).collect()
        }
        Err(error) => {
            check.set_name_fault(PathFault::NameUnresolved);
            check.set_fault(PathFault::NameUnresolved);
            check.detail = error.to_string();
            Vec::new()
        }
    }
}

/// Records the fault of the best path, and returns a connection on it.
fn open(
    caller: &Caller,
    first: &str,
    paths: &[Path],
    check: &mut PathCheck,
    diagnosis: &mut Diagnosis,
) -> Option<ProbedConnection> {
    let mut connection = None;
    let mut detail = String::new();
    let found = diagnose(paths, &[], &mut |path| match probe::test(first, path, caller, &mut || true) {
        Ok(passed) => {
            connection = Some(passed);
            PathFault::None
        }
        Err(failed) => {
            detail = failed.detail;
            failed.fault
        }
    });
    diagnosis.extend(found);
    // The best path is the first usable one, or else the first. `max_by_key` returns the last of equal ones, hence the
    // reversal.
    let results = paths.iter().rev().filter_map(|path| diagnosis.get(&path.socket).copied());
    let fault = results.max_by_key(|fault| fault.is_usable())?;
    check.set_fault(fault);
    if connection.is_none() {
        check.detail = detail;
        if fault.is_usable() {
            // The path works, but this caller cannot use the server.
            check.set_fault(PathFault::OtherPeer);
        }
    }
    connection
}

fn measure(passed: ProbedConnection, depth: Depth, check: &mut PathCheck) -> Result<(), CallError> {
    let ProbedConnection { mut stream, reply, round_trip } = passed;
    check.round_trip_us = Some(micros(round_trip));
    if !knows_paths(&reply) {
        check.detail = "it runs an earlier release, so only the connection was tested".into();
        return Ok(());
    }
    let mut shortest = Duration::MAX;
    for _ in 0..ROUND_TRIPS {
        let before_ns = wall_ns();
        let began = Instant::now();
        let reply = stream.call(&EchoRequest::default(), &[], STEP_TIMEOUT)?;
        let took = began.elapsed();
        // The fastest echo also bounds the time of the other clock's reading most tightly.
        if took < shortest {
            shortest = took;
            check.round_trip_us = Some(micros(took));
            check.clock_ahead_ms =
                reply.wall_ns.map(|other_ns| clock_ahead_ms(before_ns, other_ns, wall_ns()));
        }
    }
    if depth == Depth::Full {
        check.bytes_per_s =
            Some(throughput(stream, (LOAD_ROUND_TRIPS * shortest).clamp(LOAD_TIME, 2 * STEP_TIMEOUT))?);
    }
    Ok(())
}

/// Returns how far a reading of another clock lies outside the interval in which it was taken.
fn clock_ahead_ms(before_ns: i64, other_ns: i64, after_ns: i64) -> i64 {
    let nearest_ns = other_ns.max(before_ns).min(after_ns);
    other_ns.saturating_sub(nearest_ns) / 1_000_000
}

/// Keeps a window of echoes in flight. A second thread sends, so that neither side waits for the other to read.
fn throughput(stream: FrameStream, duration: Duration) -> Result<u64, CallError> {
    let (mut reader, mut writer) = stream.split();
    reader.set_timeout(Some(STEP_TIMEOUT))?;
    // The channel holds the length of each echo that awaits its reply. Its capacity makes the sender wait.
    let (in_flight, awaited) = std::sync::mpsc::sync_channel::<usize>(WINDOW);
    let data = Bytes::from(vec![0; ECHO_BYTES_MAX]);
    let began = Instant::now();
    let send = move || {
        let mut total = 0;
        for number in 1.. {
            // The echoes grow with the bytes that were sent so far.
            let length = (FIRST_ECHO_BYTES + total / WINDOW).min(ECHO_BYTES_MAX);
            total += length;
            let header = Header { kind: EchoRequest::KIND, request: number, ..Header::default() };
            let is_over = total > LOAD_BYTES || (number > 1 && began.elapsed() >= duration);
            // The reader reports a failure of the connection.
            if is_over
                || in_flight.send(length).is_err()
                || writer.send(header, &EchoRequest { data: data.slice(..length) }, &[]).is_err()
            {
                return;
            }
        }
    };
    thread::scope(|scope| {
        let unavailable = |error| CallError::Unavailable { message: format!("start a thread: {error}") };
        thread::Builder::new().name("check".into()).spawn_scoped(scope, send).map_err(unavailable)?;
        let mut bytes = 0;
        for length in awaited {
            reader.receive()?;
            bytes += length as u64;
        }
        Ok(bytes * 1_000_000 / micros(began.elapsed()).max(1))
    })
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn wall_ns() -> i64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reply_is_not_taken_for_a_wrong_clock() {
        let ahead = |other_ms: i64| clock_ahead_ms(1_000_000_000, other_ms * 1_000_000, 4_000_000_000);
        assert_eq!([0, 1000, 3900, 9000].map(ahead), [-1000, 0, 0, 5000]);
    }
}
