//! Reads facts about threads, and the kernel's settings, from `/proc` (`proc(5)`).

use std::fs;

pub(crate) fn status(thread: u32) -> String {
    read(thread, "status")
}

pub(crate) fn read(thread: u32, file: &str) -> String {
    // A thread's name need not be UTF-8.
    String::from_utf8_lossy(&fs::read(format!("/proc/{thread}/task/{thread}/{file}")).unwrap_or_default())
        .into_owned()
}

pub(crate) fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

pub(crate) fn mask(status: &str, name: &str) -> Option<u64> {
    u64::from_str_radix(field(status, name)?, 16).ok()
}

/// Returns the setting `fs.protected_KIND`, or the strictest value if `/proc` does not tell.
pub(crate) fn protection(kind: &str) -> u8 {
    let text = fs::read_to_string(format!("/proc/sys/fs/protected_{kind}")).unwrap_or_default();
    text.trim().parse().unwrap_or(u8::MAX)
}
