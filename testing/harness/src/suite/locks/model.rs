//! Runs random lock calls in processes on several mounts, and in their twins on a local file system, and compares them.
//!
//! The kernel reports the last close of a file to FUSE shortly after the call returns. After a close, the test therefore
//! waits until an observer sees the same locks on both sides.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::process::{LIMIT, Process};
use crate::random::Random;
use crate::wait;

const PROCESSES: usize = 4;
const DESCRIPTORS: u64 = 3;
/// Locks begin below this offset.
const BYTES: u64 = 6;

/// A process on a mount and its twin.
struct Pair {
    mounted: Process,
    local: Process,
}

impl Pair {
    fn start(mount: &Path, local: &Path, name: &str) -> Result<Self> {
        Ok(Self { mounted: Process::with_file(mount, name)?, local: Process::with_file(local, name)? })
    }

    fn ask(&mut self, command: &str) -> Result<(String, String)> {
        Ok((self.mounted.ask(command)?, self.local.ask(command)?))
    }

    /// Whether both see the same mode on each byte, and for `flock`.
    fn agree(&mut self) -> Result<bool> {
        let bytes = (0..=BYTES).map(|byte| format!("get f posix exclusive {byte} 1"));
        let flocks = ["shared", "exclusive", "unlock"].map(|mode| format!("try f flock {mode} 0 0"));
        let mut agree = true;
        for command in bytes.chain(flocks) {
            let (mounted, local) = self.ask(&command)?;
            agree &= mounted.split(' ').take(2).eq(local.split(' ').take(2));
        }
        Ok(agree)
    }
}

/// With one mount the file's locks stay in that mount; with several they move to the masters.
pub(super) fn run(mounts: &[&Path], scratch: &Path, seed: u64, steps: usize) -> Result<()> {
    let name = format!("model-{}", mounts.len());
    let local = scratch.join("local");
    fs::create_dir_all(&local)?;
    let start = |number: usize| Pair::start(mounts[number % mounts.len()], &local, &name);
    let mut pairs = (0..PROCESSES).map(start).collect::<Result<Vec<_>>>()?;
    let mut observers = (0..mounts.len()).map(start).collect::<Result<Vec<_>>>()?;
    for observer in &mut observers {
        // From here on the kernel reports every close of this file.
        ensure!(observer.agree()?, "a new file has locks");
    }
    let (mut random, mut history) = (Random::seeded(seed), Vec::new());
    for _ in 0..steps {
        let (number, command) = (random.index(PROCESSES), command(&mut random, &name));
        history.push(format!("{number}: {command}"));
        let mut step = || {
            match command.as_str() {
                "exit" => pairs[number] = start(number)?,
                command => compare(command, pairs[number].ask(command)?)?,
            }
            if ["exit", "open", "dup", "close"].iter().any(|closes| command.starts_with(closes)) {
                let observer = &mut observers[(number + 1) % mounts.len()];
                wait::until(LIMIT, "the locks of a closed file to be released", || observer.agree())?;
            }
            anyhow::Ok(())
        };
        step().with_context(|| history[history.len().saturating_sub(60)..].join("\n"))?;
    }
    Ok(())
}

fn command(random: &mut Random, name: &str) -> String {
    let descriptor = |random: &mut Random| ["f", "g", "h"][random.below(DESCRIPTORS) as usize];
    let (of, range) = (descriptor(random), format!("{} {}", random.below(BYTES), random.below(4)));
    let mode = ["shared", "exclusive", "unlock"][random.index(3)];
    match random.below(100) {
        0 => "exit".to_owned(),
        1..=8 => format!("open {of} {} {name}", ["ro", "rw", "rw"][random.index(3)]),
        9..=11 => format!("dup {of} {}", descriptor(random)),
        12..=13 => format!("close {of}"),
        14..=30 => {
            let mode = ["shared", "exclusive"][random.index(2)];
            format!("get {of} {} {mode} {range}", ["posix", "ofd"][random.index(2)])
        }
        _ => format!("try {of} {} {mode} {range}", ["posix", "posix", "ofd", "flock"][random.index(4)]),
    }
}

/// Of several conflicting locks `F_GETLK` may report any.
fn compare(command: &str, (mounted, local): (String, String)) -> Result<()> {
    let is_lock = |reply: &str| reply.starts_with("ok ");
    if !is_lock(&mounted) || !is_lock(&local) {
        ensure!(mounted == local, "the mount returned `{mounted}`, the local file system `{local}`");
        return Ok(());
    }
    let parse = |text: &str, skipped| -> Result<(bool, u64, u64)> {
        let words: Vec<&str> = text.split(' ').skip(skipped).collect();
        let (start, length): (u64, u64) = (words[1].parse()?, words[2].parse()?);
        Ok((words[0] == "exclusive", start, if length == 0 { u64::MAX } else { start + length }))
    };
    let (asked, found) = (parse(command, 3)?, parse(&mounted, 1)?);
    ensure!((asked.0 || found.0) && asked.1 < found.2 && found.1 < asked.2, "`{mounted}` is no conflict");
    Ok(())
}
