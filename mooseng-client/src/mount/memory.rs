//! Keeps a mount alive and writing when memory is short.

use std::fs;

use crate::common::config::{ClientConfig, WRITE_BUFFER_MIN};

const OOM_SCORE: &str = "/proc/self/oom_score_adj";
/// The kernel kills every other process first. With -1000, a control group that holds only the mount would stall.
const OOM_SCORE_LAST: &str = "-999";
const PR_SET_IO_FLUSHER: libc::c_int = 57;
/// Each buffer gets at most this part of a memory limit. Stalled files can double the write buffer, and the programs and
/// the page cache need the rest.
const SHARE_OF_LIMIT: u64 = 16;

/// Protects this process and the threads that it starts from now on. That needs `CAP_SYS_RESOURCE`.
pub(super) fn protect_process() {
    // An administrator's own choice stays.
    if fs::read_to_string(OOM_SCORE).is_ok_and(|score| score.trim() == "0") {
        fs::write(OOM_SCORE, OOM_SCORE_LAST).ok();
    }
    become_io_flusher();
}

/// Keeps the kernel from making this thread wait for write-back when it allocates memory. The thread may be the one
/// that has to do that write-back.
#[expect(unsafe_code, reason = "no library offers this request")]
fn become_io_flusher() {
    // SAFETY: the request takes only numbers.
    unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1_usize, 0_usize, 0_usize, 0_usize) };
}

/// Shrinks the buffers to what the control group's memory limit has room for.
pub(super) fn fit_buffers(config: &mut ClientConfig) {
    let Some(limit_bytes) = mooseng_env::cgroup::memory_limit() else { return };
    let wanted = (config.write_buffer_bytes, config.read_ahead_bytes);
    shrink(config, limit_bytes);
    let ClientConfig { write_buffer_bytes, read_ahead_bytes, .. } = *config;
    if (write_buffer_bytes, read_ahead_bytes) != wanted {
        tracing::warn!(
            limit_bytes,
            write_buffer_bytes,
            read_ahead_bytes,
            "shrinking the buffers to fit the memory limit"
        );
    }
}

fn shrink(config: &mut ClientConfig, limit_bytes: u64) {
    let most = usize::try_from(limit_bytes / SHARE_OF_LIMIT).unwrap_or(usize::MAX).max(WRITE_BUFFER_MIN);
    config.write_buffer_bytes = config.write_buffer_bytes.min(most);
    config.read_ahead_bytes = config.read_ahead_bytes.min(most);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_shrink_only_under_a_tight_limit() {
        let fitted = |limit_mib: u64| {
            let mut config = ClientConfig {
                write_buffer_bytes: 64 << 20,
                read_ahead_bytes: 64 << 20,
                ..ClientConfig::default()
            };
            shrink(&mut config, limit_mib << 20);
            (config.write_buffer_bytes >> 20, config.read_ahead_bytes >> 20)
        };
        assert_eq!([1, 128, 1024, 9999].map(fitted), [(4, 4), (8, 8), (64, 64), (64, 64)]);
    }
}
