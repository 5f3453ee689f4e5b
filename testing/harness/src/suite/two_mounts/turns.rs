//! One mount resizes an open file and the other reads it, in turns, beside a bystander. The bystander's calls make the
//! kernel discard a length that is on its way, so a read may get zeros behind a truncated end (docs/design/races.md). They
//! must not stay, and all other bytes must be right.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::random::Random;
use crate::suite::applications::repeating;
use crate::suite::syscall::Mapping;
use crate::{emulation, wait};

const TURNS: u32 = 80;
const PAGE: usize = 4096;
const PAUSE: Duration = Duration::from_millis(2);
const HEAL_LIMIT: Duration = Duration::from_secs(10);
/// The start of the file, which no truncation removes.
const HEADER: &[u8] = b"H";

#[derive(Clone, Copy, Debug)]
enum Bystander {
    /// On the writer's mount. Each change is an invalidation for the reader.
    ChangesMode,
    /// On the reader's mount.
    RewritesHeader,
}

pub(super) fn beside_bystanders(points: [&Path; 2], rounds: u32, seed: u64) -> Result<()> {
    [Bystander::ChangesMode, Bystander::RewritesHeader].into_iter().try_for_each(|bystander| {
        beside(bystander, points, rounds * TURNS, seed).with_context(|| format!("{bystander:?}"))
    })
}

/// The kernel writes a dirty page back when another mount truncates the file within that page.
pub(super) fn truncated_under_dirty_page(points: [&Path; 2]) -> Result<()> {
    // The kernel may start its write-back at once for a thread that has dirtied 128 KiB. The page would then be written
    // before the truncation, which is a race of docs/design/races.md.
    let in_new_thread = |name: &str| {
        let result =
            std::thread::scope(|scope| scope.spawn(|| truncate_under_dirty_page(points, name)).join());
        result.map_err(|_| anyhow!("a thread panicked"))?
    };
    // A slow machine can still lose that race. A mount that does not cut the page fails every attempt.
    if emulation::is_inside() && (0..3).any(|attempt| in_new_thread(&format!("dirty-{attempt}")).is_ok()) {
        return Ok(());
    }
    in_new_thread("dirty")
}

fn truncate_under_dirty_page(points: [&Path; 2], name: &str) -> Result<()> {
    let cutter = File::create_new(points[0].join(name))?;
    cutter.write_all_at(&[1; 3000], 0)?;
    cutter.sync_all()?;
    let mapped = File::options().read(true).write(true).open(points[1].join(name))?;
    let mut mapping = Mapping::shared(&mapped, 0, 3000)?;
    mapping.try_store(9, &[2])?;
    cutter.set_len(10)?;
    mapping.sync()?;
    let content = std::fs::read(points[0].join(name))?;
    ensure!(content == [1, 1, 1, 1, 1, 1, 1, 1, 1, 2], "the truncated file has {} bytes", content.len());
    Ok(())
}

/// A mount writes into the last pages of a file that another has truncated, and reads across its end. The kernel reads such
/// a page by itself, and the pages around it with other requests, which must not give it a longer length first.
pub(super) fn written_at_the_new_end(points: [&Path; 2], rounds: u32, seed: u64) -> Result<()> {
    let (mut random, mut buffer) = (Random::seeded(seed), vec![0; 8 * PAGE]);
    for turn in 0..rounds * TURNS {
        let [ours, theirs] = points.map(|point| point.join(format!("new-end-{turn}")));
        let file = File::create_new(ours)?;
        file.write_all_at(&vec![1; 32 * PAGE], 0)?;
        file.sync_all()?;
        let mut content = vec![1; 16 * PAGE + 1 + random.index(PAGE - 1)];
        File::options().write(true).open(theirs)?.set_len(content.len() as u64)?;
        for page in (15..=16).skip(random.index(2)) {
            content[page * PAGE] = 2;
            file.write_all_at(&[2], (page * PAGE) as u64)?;
        }
        if random.below(2) == 0 {
            file.sync_data()?;
        }
        if random.below(3) == 0 {
            let read = file.read_at(&mut buffer[..1], 20 * PAGE as u64)?;
            ensure!(read == 0, "turn {turn}: a byte behind the end");
        }
        let (start, end) = ((14 + random.index(3)) * PAGE, (17 + random.index(3)) * PAGE);
        let read = file.read_at(&mut buffer[..end - start], start as u64)?;
        ensure!(
            buffer[..read] == content[start..],
            "turn {turn}: wrong read of {read} bytes at {start}, in a file of {}",
            content.len()
        );
    }
    Ok(())
}

fn beside(bystander: Bystander, points: [&Path; 2], turns: u32, seed: u64) -> Result<()> {
    let name = format!("turns-{bystander:?}");
    let writer = File::create_new(points[0].join(&name))?;
    writer.write_all_at(HEADER, 0)?;
    writer.sync_all()?;
    let reader = File::options().read(true).write(true).open(points[1].join(name))?;
    let disturb = || {
        [0o600, 0o644].into_iter().try_for_each(|mode| {
            match bystander {
                Bystander::ChangesMode => writer.set_permissions(Permissions::from_mode(mode))?,
                Bystander::RewritesHeader => reader.write_all_at(HEADER, 0)?,
            }
            wait::sleep(PAUSE)
        })
    };
    let (mut random, mut content, mut buffer) = (Random::seeded(seed), HEADER.to_vec(), vec![0; 1 << 20]);
    // The most that the kernel may take the length for.
    let mut longest = 0;
    let mut padded_reads = 0;
    repeating(disturb, || {
        for turn in 0..turns {
            let before = content.len();
            longest = longest.max(before);
            if random.below(2) == 0 {
                content.resize(before + 1 + random.index(20_000), turn as u8 | 1);
                writer.write_all_at(&content[before..], before as u64)?;
            } else {
                content.truncate(HEADER.len() + random.index(before));
                writer.set_len(content.len() as u64)?;
            }
            writer.sync_data()?;
            // A read that ends below the kernel's length asks for no attributes.
            let length = content.len();
            if length < before && length > HEADER.len() && random.below(3) == 0 {
                // The kernel writes the page back up to the length that it knows.
                content[length - 1] = b'M';
                let mut mapping = Mapping::shared(&reader, 0, length)?;
                mapping.read_no_pages_ahead()?;
                mapping.try_store(length - 1, b"M").and_then(|()| mapping.sync())?;
                let size = writer.metadata()?.len();
                ensure!(size == length as u64, "turn {turn}: a store has extended {length} bytes to {size}");
                continue;
            }
            let reads = [(0, buffer.len()), (0, before.max(length)), (length.saturating_sub(50), 100)];
            let (start, count) = reads[random.index(reads.len())];
            let read = reader.read_at(&mut buffer[..count], start as u64)?;
            let padding = buffer[..read].strip_prefix(&content[start..]);
            ensure!(
                padding.is_some_and(|zeros| zeros.iter().all(|byte| *byte == 0))
                    && start + read <= longest.max(length),
                "turn {turn}: wrong read of {read} bytes at {start}, after a change from {before} to {length}"
            );
            if start + read > length {
                padded_reads += 1;
                await_end(&reader, length as u64).with_context(|| format!("turn {turn}"))?;
            }
            longest = length;
        }
        Ok(())
    })?;
    println!(
        "two_mounts: turns: {bystander:?}: {padded_reads} reads with zeros behind the end in {turns} turns"
    );
    Ok(())
}

/// Reads below the kernel's length, which asks for no attributes.
fn await_end(file: &File, length: u64) -> Result<()> {
    wait::until(crate::stall::limit(HEAL_LIMIT), "the zeros behind the end to go", || {
        Ok(file.read_at(&mut [0], length)? == 0)
    })
}
