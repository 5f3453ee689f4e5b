//! Slows a chunkserver's disk directories to the speed of hard disks, when it is loaded with `LD_PRELOAD`.
//!
//! Each directory `disk-N` is one disk with one head, which serves requests in the order of their arrival. A request costs
//! a seek unless it continues the previous one, plus the time for its bytes. A sync costs a seek, and includes the short
//! writes before it. Nothing stays in the page cache, as on a server that stores far more than its memory holds.
//!
//! `MOOSENG_HARD_DISK` names a file that contains a number: how many times slower than a hard disk the directories are. They
//! have their own speed while the file does not exist. The file `disk-N.busy` beside each directory has the microseconds for
//! which the disk has worked, in eight little-endian bytes.
//!
//! With `MOOSENG_DISK_DELAY`, requests take a fixed time instead, and overlap (`delay.rs`).
#![expect(unsafe_code, reason = "it replaces functions of the C library")]

mod delay;

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// The mean seek and half a rotation at 7,200 rpm.
const SEEK: Duration = Duration::from_millis(8);
const BYTES_PER_S: f64 = 150e6;
/// A shorter write only reaches the page cache.
const WRITE_BYTES_MIN: usize = 64 << 10;
const DISKS_MAX: usize = 16;

/// The state of one disk.
struct Head {
    /// When the requests so far will have ended.
    free_at: Option<Instant>,
    /// The file and the offset at which the last one ends.
    position: Option<(PathBuf, i64)>,
    /// The time of all requests so far.
    busy: Duration,
}

/// What a call asks of the disk.
#[derive(Clone, Copy)]
enum Request {
    Transfer { offset: i64, bytes: usize },
    Sync,
}

static HEADS: [Mutex<Head>; DISKS_MAX] =
    [const { Mutex::new(Head { free_at: None, position: None, busy: Duration::ZERO }) }; DISKS_MAX];
static SLOWDOWN: OnceLock<u32> = OnceLock::new();

fn slowdown() -> Option<u32> {
    if let Some(known) = SLOWDOWN.get() {
        return Some(*known);
    }
    let text = std::fs::read_to_string(std::env::var_os("MOOSENG_HARD_DISK")?).ok()?;
    let factor = text.trim().parse().ok()?;
    Some(*SLOWDOWN.get_or_init(|| factor))
}

/// Returns the directory and the head of a file's disk.
fn disk_of(path: &Path) -> Option<(&Path, &'static Mutex<Head>)> {
    path.ancestors().find_map(|directory| {
        let number: usize = directory.file_name()?.to_str()?.strip_prefix("disk-")?.parse().ok()?;
        Some((directory, HEADS.get(number)?))
    })
}

/// Overwrites the figure in place, so that a reader never finds the file empty.
fn publish_busy(disk: &Path, busy: Duration) -> std::io::Result<()> {
    let mut file =
        File::options().write(true).create(true).truncate(false).open(disk.with_extension("busy"))?;
    file.write_all(&(busy.as_micros() as u64).to_le_bytes())
}

/// Queues a request at its file's disk, and returns when it will end; `None` if the file is not slowed.
fn enqueue(fd: c_int, request: Request) -> Option<Instant> {
    let slowdown = slowdown()?;
    let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
    let (disk, head) = disk_of(&path)?;
    let mut head = head.lock().unwrap_or_else(PoisonError::into_inner);
    let last_position = head.position.take();
    let cost = match request {
        Request::Sync => SEEK,
        Request::Transfer { offset, bytes } => {
            let continues = last_position.is_some_and(|(file, end)| file == path && end == offset);
            head.position = Some((path.clone(), offset + bytes as i64));
            let transfer = Duration::from_secs_f64(bytes as f64 / BYTES_PER_S);
            if continues { transfer } else { SEEK + transfer }
        }
    };
    let now = Instant::now();
    let ends_at = head.free_at.map_or(now, |free_at| free_at.max(now)) + cost * slowdown;
    head.free_at = Some(ends_at);
    head.busy += cost * slowdown;
    // The benchmark then reports an idle disk.
    publish_busy(disk, head.busy).ok();
    Some(ends_at)
}

/// Waits for the end of a request, and evicts its file. The caller's `errno` survives.
#[expect(clippy::disallowed_methods, reason = "the delay is the purpose")]
fn finish(fd: c_int, ends_at: Instant) {
    // SAFETY: the call has no preconditions.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: the pointer is valid for the life of this thread.
    let saved = unsafe { *errno };
    // SAFETY: the call touches no memory.
    unsafe { libc::posix_fadvise(fd, 0, 0, libc::POSIX_FADV_DONTNEED) };
    std::thread::sleep(ends_at.saturating_duration_since(Instant::now()));
    // SAFETY: as above.
    unsafe { *errno = saved };
}

/// Replaces `pread(2)`.
///
/// # Safety
/// As for that function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pread64(fd: c_int, buffer: *mut c_void, bytes: usize, offset: i64) -> isize {
    delay::wait(fd, offset, bytes);
    let ends_at = enqueue(fd, Request::Transfer { offset, bytes });
    // SAFETY: the caller vouches for the arguments.
    let result = unsafe { libc::syscall(libc::SYS_pread64, fd, buffer, bytes, offset) };
    if let Some(ends_at) = ends_at {
        finish(fd, ends_at);
    }
    result as isize
}

/// Replaces `pwrite(2)`.
///
/// # Safety
/// As for that function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(fd: c_int, buffer: *const c_void, bytes: usize, offset: i64) -> isize {
    delay::wait(fd, offset, bytes);
    let ends_at =
        if bytes < WRITE_BYTES_MIN { None } else { enqueue(fd, Request::Transfer { offset, bytes }) };
    // SAFETY: the caller vouches for the arguments.
    let result = unsafe { libc::syscall(libc::SYS_pwrite64, fd, buffer, bytes, offset) };
    if let Some(ends_at) = ends_at {
        finish(fd, ends_at);
    }
    result as isize
}

/// Replaces `fsync(2)`. A slowed file is not synced, because the real disk would make all directories wait for each other.
#[unsafe(no_mangle)]
pub extern "C" fn fsync(fd: c_int) -> c_int {
    if let Some(ends_at) = enqueue(fd, Request::Sync) {
        finish(fd, ends_at);
        return 0;
    }
    // SAFETY: the call touches no memory.
    let result = unsafe { libc::syscall(libc::SYS_fsync, fd) };
    result as c_int
}

/// Replaces `fdatasync(2)`, like [`fsync`].
#[unsafe(no_mangle)]
pub extern "C" fn fdatasync(fd: c_int) -> c_int {
    fsync(fd)
}
