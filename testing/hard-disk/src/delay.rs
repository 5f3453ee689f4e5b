//! Gives each large read and write a fixed latency. Requests overlap without limit, as in a deep queue of flash.
//!
//! `MOOSENG_DISK_DELAY` names a file that contains the milliseconds, and that may change at any time. The file of the same
//! name with the extension `log` gets a line for each request: its start and its end in microseconds since 1970, its
//! offset, its length and its path.

use std::ffi::c_int;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Shorter requests are for checksums and headers, which the page cache holds.
const BYTES_MIN: usize = 64 << 10;

/// Waits before a request, and logs it. Returns `None` if the request is not delayed or cannot be logged.
#[expect(clippy::disallowed_methods, reason = "the delay is the purpose")]
pub(crate) fn wait(fd: c_int, offset: i64, bytes: usize) -> Option<()> {
    if bytes < BYTES_MIN {
        return None;
    }
    let control = PathBuf::from(std::env::var_os("MOOSENG_DISK_DELAY")?);
    let delay_ms = fs::read_to_string(&control).ok()?.trim().parse().ok()?;
    let path = fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
    let start_us = now_us()?;
    std::thread::sleep(Duration::from_millis(delay_ms));
    // One call appends the whole line, so that the lines of several threads do not mix.
    let line = format!("{start_us} {} {offset} {bytes} {}\n", now_us()?, path.display());
    File::options().append(true).open(control.with_extension("log")).ok()?.write_all(line.as_bytes()).ok()
}

fn now_us() -> Option<u128> {
    Some(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_micros())
}
