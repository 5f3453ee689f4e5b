//! Sends a payload from its file, for no longer than the writers of that file can wait. The payload holds a
//! `ReadPermit`, which blocks all changes of its copy.

use std::time::{Duration, Instant};

use mooseng_protocol::transport::Socket;

use crate::store::FileBytes;
use crate::zero_copy::{SendError, send_file};

/// How long a receiver may hold the read permit while a header waits for room, and then while it is sent the payload.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(500);
/// A payload of this size fits into any send buffer.
const SMALL_BYTES: usize = 16 << 10;

/// Sends as much as the receiver takes within [`SLOW_AFTER`]. Returns a copy of the rest, which needs no permit.
pub(super) fn send_briefly(socket: &Socket, bytes: &FileBytes) -> Result<Vec<u8>, SendError> {
    if bytes.length <= SMALL_BYTES {
        send_file(socket, &*bytes.file, bytes.offset, bytes.length)?;
        return Ok(Vec::new());
    }
    let begun = Instant::now();
    let mut sent = 0;
    while sent < bytes.length
        && let Some(left) = SLOW_AFTER.checked_sub(begun.elapsed())
    {
        let step = socket.wait_for_room(left).map_err(SendError::Socket)?.min(bytes.length - sent);
        send_file(socket, &*bytes.file, bytes.offset + sent as u64, step)?;
        sent += step;
    }
    let mut rest = vec![0; bytes.length - sent];
    if !rest.is_empty() {
        bytes.file.read_exact_at(&mut rest, bytes.offset + sent as u64).map_err(SendError::File)?;
    }
    Ok(rest)
}
