//! The lock agent: a process that makes the system calls which the suite sends it, one per line, and prints each result.
//!
//! Locks belong to processes, so the suite cannot take them itself. A result is `ok`, `ok VALUES` or `errno NUMBER`.
#![expect(unsafe_code, reason = "fcntl(2) on byte ranges has no safe wrapper")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::str::FromStr;

use rustix::fs::FlockOperation;

/// The open files by the names that the suite gave them.
#[derive(Default)]
struct Agent(BTreeMap<String, File>);

/// Serves the commands on standard input.
pub(crate) fn serve() -> io::Result<()> {
    let mut agent = Agent::default();
    for line in io::stdin().lock().lines() {
        match agent.execute(&line?.split_whitespace().collect::<Vec<_>>()) {
            Ok(values) => println!("{}", format!("ok {values}").trim_end()),
            Err(error) => println!("errno {}", error.raw_os_error().ok_or(error)?),
        }
    }
    Ok(())
}

impl Agent {
    fn execute(&mut self, words: &[&str]) -> io::Result<String> {
        match *words {
            ["open", name, access, path] => {
                let writes = access == "rw";
                let file = File::options().read(true).write(writes).create(writes).open(path)?;
                self.0.insert(name.to_owned(), file);
            }
            ["dup", from, to] => drop(self.0.insert(to.to_owned(), self.file(from)?.try_clone()?)),
            ["close", name] => drop(self.0.remove(name)),
            [how @ ("try" | "wait"), name, class, mode, start, length] => {
                set(self.file(name)?, class, mode, (number(start)?, number(length)?), how == "wait")?;
            }
            ["get", name, class, mode, start, length] => {
                let command = if class == "ofd" { libc::F_OFD_GETLK } else { libc::F_GETLK };
                let found = fcntl(self.file(name)?, command, mode, (number(start)?, number(length)?))?;
                return Ok(match i32::from(found.l_type) {
                    libc::F_UNLCK => String::new(),
                    libc::F_RDLCK => format!("shared {} {} {}", found.l_start, found.l_len, found.l_pid),
                    _ => format!("exclusive {} {} {}", found.l_start, found.l_len, found.l_pid),
                });
            }
            ["write", name, text] => self.file(name)?.write_all_at(text.as_bytes(), 0)?,
            ["read", name] => return read(self.file(name)?, 0),
            ["sync", name] => self.file(name)?.sync_all()?,
            ["unlink", path] => fs::remove_file(path)?,
            ["count", name, class, times] => {
                (0..number(times)?).try_for_each(|_: u32| increment(self.file(name)?, class))?;
            }
            ["fill", name, most] => return fill(self.file(name)?, number(most)?),
            _ => return Err(io::Error::other(format!("unknown command {words:?}"))),
        }
        Ok(String::new())
    }

    fn file(&self, name: &str) -> io::Result<&File> {
        self.0.get(name).ok_or_else(|| io::Error::from_raw_os_error(libc::EBADF))
    }
}

fn number<T: FromStr>(word: &str) -> io::Result<T> {
    word.parse().map_err(|_| io::Error::other(format!("{word:?} is not a number")))
}

fn read(file: &File, offset: u64) -> io::Result<String> {
    let mut bytes = [0; 16];
    let length = file.read_at(&mut bytes, offset)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).trim_matches('\0').to_owned())
}

/// Adds one to the counter at the start of the file, and makes the file longer. Checks that the length is current too.
fn increment(file: &File, class: &str) -> io::Result<()> {
    const STEP: u64 = 300;
    set(file, class, "exclusive", (0, 0), true)?;
    let length = file.metadata()?.len();
    let count: u64 = if length == 0 { 0 } else { number(&read(file, 0)?)? };
    if length != count * STEP {
        return Err(io::Error::other(format!("the counter is {count}, but the file has {length} bytes")));
    }
    file.write_all_at(&[b'.'; STEP as usize], length)?;
    file.write_all_at(format!("{:016}", count + 1).as_bytes(), 0)?;
    set(file, class, "unlock", (0, 0), true)
}

/// Locks every other byte until that fails. Returns the number of locks and the error.
fn fill(file: &File, most: i64) -> io::Result<String> {
    for count in 0..most {
        if let Err(error) = set(file, "posix", "exclusive", (2 * count, 1), false) {
            return Ok(format!("{count} {}", error.raw_os_error().ok_or(error)?));
        }
    }
    Ok(format!("{most} 0"))
}

fn set(file: &File, class: &str, mode: &str, range: (i64, i64), waits: bool) -> io::Result<()> {
    let operation = match (class, mode, waits) {
        ("posix", _, true) => return fcntl(file, libc::F_SETLKW, mode, range).map(drop),
        ("posix", _, false) => return fcntl(file, libc::F_SETLK, mode, range).map(drop),
        ("ofd", _, true) => return fcntl(file, libc::F_OFD_SETLKW, mode, range).map(drop),
        ("ofd", _, false) => return fcntl(file, libc::F_OFD_SETLK, mode, range).map(drop),
        (_, "shared", true) => FlockOperation::LockShared,
        (_, "shared", false) => FlockOperation::NonBlockingLockShared,
        (_, "exclusive", true) => FlockOperation::LockExclusive,
        (_, "exclusive", false) => FlockOperation::NonBlockingLockExclusive,
        _ => FlockOperation::Unlock,
    };
    Ok(rustix::fs::flock(file, operation)?)
}

fn fcntl(file: &File, command: i32, mode: &str, (l_start, l_len): (i64, i64)) -> io::Result<libc::flock> {
    let kind = match mode {
        "shared" => libc::F_RDLCK,
        "exclusive" => libc::F_WRLCK,
        _ => libc::F_UNLCK,
    };
    let mut lock = libc::flock { l_type: kind as i16, l_whence: 0, l_start, l_len, l_pid: 0 };
    // SAFETY: each of these commands takes a pointer to one `flock`, which outlives the call.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } == 0 {
        Ok(lock)
    } else {
        Err(io::Error::last_os_error())
    }
}
