//! Facts about threads, and the kernel's settings, from `/proc` (`proc(5)`). A process has the id of its first thread.
//!
//! Names and arguments need not be UTF-8. A file that cannot be read, such as that of an ended thread, counts as empty.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::str::FromStr;

fn bytes(thread: u32, file: &str) -> Vec<u8> {
    fs::read(format!("/proc/{thread}/task/{thread}/{file}")).unwrap_or_default()
}

/// Returns one of a thread's files as text.
#[must_use]
pub fn read(thread: u32, file: &str) -> String {
    String::from_utf8_lossy(&bytes(thread, file)).into_owned()
}

/// Returns a thread's `status`, for [`field`], [`number`] and [`mask`].
#[must_use]
pub fn status(thread: u32) -> String {
    read(thread, "status")
}

/// Returns this process's `status`, also if `/proc` belongs to another pid namespace.
#[must_use]
pub fn own_status() -> String {
    String::from_utf8_lossy(&fs::read("/proc/self/status").unwrap_or_default()).into_owned()
}

/// Returns the value after a name such as `Groups:`.
#[must_use]
pub fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Returns a decimal field, without its unit.
#[must_use]
pub fn number<T: FromStr>(status: &str, name: &str) -> Option<T> {
    field(status, name)?.split_whitespace().next()?.parse().ok()
}

/// Returns a set of signals or capabilities.
#[must_use]
pub fn mask(status: &str, name: &str) -> Option<u64> {
    u64::from_str_radix(field(status, name)?, 16).ok()
}

/// Returns a thread's state, such as `Z` for a zombie.
#[must_use]
pub fn state(thread: u32) -> Option<char> {
    stat_field(thread, 3)
}

/// Returns a thread's `PF_*` flags.
#[must_use]
pub fn flags(thread: u32) -> Option<u64> {
    stat_field(thread, 9)
}

/// `position` is the field's number in `proc(5)`. Field 2 is the name, which may hold spaces and parentheses.
fn stat_field<T: FromStr>(thread: u32, position: usize) -> Option<T> {
    read(thread, "stat").rsplit_once(')')?.1.split_whitespace().nth(position - 3)?.parse().ok()
}

/// Returns a process's command line, beginning with the program.
#[must_use]
pub fn arguments(process: u32) -> Vec<OsString> {
    let argument = |word: &[u8]| OsStr::from_bytes(word.strip_suffix(b"\0").unwrap_or(word)).to_owned();
    bytes(process, "cmdline").split_inclusive(|byte| *byte == 0).map(argument).collect()
}

/// Lists a process's threads.
pub fn threads(process: u32) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the setting `fs.protected_KIND`, or the strictest value if `/proc` does not tell.
#[must_use]
pub fn protection(kind: &str) -> u8 {
    let text = fs::read_to_string(format!("/proc/sys/fs/protected_{kind}")).unwrap_or_default();
    text.trim().parse().unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_may_have_any_name() {
        let check = || {
            fs::write("/proc/thread-self/comm", b"\xff) Z\nTgid: 0").unwrap();
            let process = std::process::id();
            let thread = threads(process).find(|thread| read(*thread, "comm").contains(") Z")).unwrap();
            assert_eq!(state(thread), Some('R'));
            assert_eq!(number(&status(thread), "Tgid:"), Some(process));
        };
        std::thread::spawn(check).join().unwrap();
    }

    #[test]
    fn arguments_are_those_of_the_process() {
        assert_eq!(arguments(std::process::id()), std::env::args_os().collect::<Vec<_>>());
        assert!(arguments(u32::MAX).is_empty());
    }
}
