//! One test of one path: a connection, a handshake, and messages that fill the largest packets.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::FrameStream;
use super::connect::is_from_wanted_server;
use super::dialler::{WaitLimit, connect_on};
use super::exchange::knows_paths;
use crate::handshake::{Caller, Dial};
use crate::limits::ECHO_BYTES_MAX;
use crate::paths::{Path, Segments};
use crate::pb;
use crate::schema::{EchoReply, EchoRequest, PathFault};
use crate::status::{CallError, TransportError};

/// The limit for each step. It allows for one lost SYN, and for the longest round trip between regions.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a waiting step calls `keep_waiting`, and so the longest that it delays a stop of the prober.
const SLICE: Duration = Duration::from_millis(100);
/// More than a jumbo frame holds.
const LARGE_BYTES: usize = 10_000;
/// The echoes that small segments must carry in time. A path that also loses some of those is of no use.
const SMALL_SEGMENT_ECHOES: u32 = 8;

/// Answers an echo with this server's wall clock.
pub fn echo(request: EchoRequest, wall_ns: i64) -> Result<EchoReply, CallError> {
    if request.data.len() > ECHO_BYTES_MAX {
        return Err(CallError::Rejected { message: format!("an echo has at most {ECHO_BYTES_MAX} bytes") });
    }
    Ok(EchoReply { data: request.data, wall_ns: Some(wall_ns) })
}

/// A connection that has passed the test.
pub(super) struct ProbedConnection {
    pub(super) stream: FrameStream,
    pub(super) reply: pb::HelloReply,
    /// How long TCP took to connect.
    pub(super) round_trip: Duration,
}

/// Why a test has not passed. The fault is `PathFault::None` if the path works, and the server refuses the caller.
pub(super) struct Failed {
    pub(super) fault: PathFault,
    pub(super) detail: String,
}

/// Tests a path to the server with the address `first`.
pub(super) fn test(
    first: &str,
    path: &Path,
    caller: &Caller,
    keep_waiting: &mut dyn FnMut() -> bool,
) -> Result<ProbedConnection, Failed> {
    let mut passed =
        open(first, path, caller, &mut WaitLimit { timeout: STEP_TIMEOUT, slice: SLICE, keep_waiting })?;
    if !knows_paths(&passed.reply) {
        return Ok(passed);
    }
    let echoes = if path.segments == Segments::Small { SMALL_SEGMENT_ECHOES } else { 1 };
    let allowed = STEP_TIMEOUT + 2 * echoes * passed.round_trip;
    let request = EchoRequest { data: Bytes::from(vec![0; LARGE_BYTES]) };
    let began = Instant::now();
    for _ in 0..echoes {
        match passed.stream.call(&request, &[], STEP_TIMEOUT) {
            Ok(_) if path.segments == Segments::Small && began.elapsed() > allowed => {
                return Err(Failed { fault: PathFault::Stalls, detail: String::new() });
            }
            Ok(_) => {}
            Err(error @ CallError::Transport(TransportError::TimedOut { .. })) => {
                return Err(Failed { fault: PathFault::Stalls, detail: describe(&error) });
            }
            Err(error) => return Err(Failed { fault: PathFault::None, detail: describe(&error) }),
        }
    }
    Ok(passed)
}

fn open(
    first: &str,
    path: &Path,
    caller: &Caller,
    limit: &mut WaitLimit<'_>,
) -> Result<ProbedConnection, Failed> {
    let mut dial = Dial::new(caller).map_err(|error| handshake_failure(&error))?;
    loop {
        let began = Instant::now();
        let socket = connect_on(path, limit).map_err(|error| {
            let fault = match error.kind() {
                ErrorKind::TimedOut => PathFault::NoAnswer,
                ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => PathFault::Refused,
                _ => PathFault::NoRoute,
            };
            Failed { fault, detail: error.to_string() }
        })?;
        let round_trip = began.elapsed();
        match FrameStream::open_on(socket, first, path, caller, &mut dial, limit) {
            Ok((stream, reply)) => return Ok(ProbedConnection { stream, reply, round_trip }),
            Err(error) => dial.retry(first, error).map_err(|error| handshake_failure(&error))?,
        }
    }
}

fn handshake_failure(error: &CallError) -> Failed {
    let fault = match error {
        CallError::Transport(TransportError::TimedOut { .. }) => PathFault::Silent,
        _ if is_from_wanted_server(error) => PathFault::None,
        _ => PathFault::OtherPeer,
    };
    Failed { fault, detail: describe(error) }
}

/// Returns an error's text with its cause.
pub(super) fn describe(error: &CallError) -> String {
    match error {
        CallError::Transport(TransportError::Io { source, .. }) => format!("{error}: {source}"),
        _ => error.to_string(),
    }
}
