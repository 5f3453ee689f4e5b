//! The operations that the fsx program lacks: every mode of `fallocate`, `SEEK_HOLE`, `SEEK_DATA` and `st_blocks`, mixed
//! with reads, writes, mapped writes, truncations and copies of one file. Each result is checked against a model.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::fs::{Advice, FallocateFlags};

use crate::random::Random;
use crate::suite::sparse_file::{self, FALLOCATE_MODES, SparseFile, Whence, near_boundary, pattern};
use crate::suite::syscall::{self, Mapping};
use crate::wait;

/// Several rows of a 4+2 code, and enough to be encoded directly.
const FILE_BYTES: u64 = 1536 << 10;
/// The number of recent operations that a failure shows.
const SHOWN_OPERATIONS: usize = 40;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Read,
    Write,
    MapWrite,
    Truncate,
    Fallocate(FallocateFlags),
    Seek(Whence),
    Copy { to: u64 },
    Sync,
    Reopen,
}

/// Fills a new file, calls `filled`, and then runs this many random operations on it.
pub(super) fn run(path: &Path, seed: u64, operations: u32, filled: impl Fn() -> Result<()>) -> Result<()> {
    let (mut random, mut model, mut recent) = (Random::seeded(seed), SparseFile::default(), VecDeque::new());
    model.write(0, &pattern(seed, FILE_BYTES));
    std::fs::write(path, model.read(0, FILE_BYTES))?;
    filled()?;
    let mut exerciser = Exerciser { path, file: open(path)?, model };
    for number in 0..operations {
        wait::check_interrupt()?;
        let operation = choose(&mut random);
        let offset = near_boundary(&mut random, FILE_BYTES);
        let length_max = [5000, 200_000, 400_000][random.index(3)];
        let length = near_boundary(&mut random, length_max).max(1);
        if recent.len() == SHOWN_OPERATIONS {
            recent.pop_front();
        }
        recent.push_back(format!("{number}: {operation:?}, offset {offset}, length {length}\n"));
        exerciser
            .apply(operation, offset, length, random.next())
            .and_then(|()| exerciser.check_attributes())
            .with_context(|| format!("seed {seed}, after\n{}", recent.iter().cloned().collect::<String>()))?;
    }
    exerciser
        .reopen()
        .and_then(|()| exerciser.check_all())
        .with_context(|| format!("seed {seed}, at the end"))
}

fn choose(random: &mut Random) -> Operation {
    match random.below(32) {
        0..6 => Operation::Read,
        6..12 => Operation::Write,
        12 => Operation::MapWrite,
        13 => Operation::Truncate,
        14..22 => Operation::Fallocate(FALLOCATE_MODES[[0, 1, 2, 2, 2, 3, 4][random.index(7)]]),
        22..24 => Operation::Seek(Whence::Data),
        24..26 => Operation::Seek(Whence::Hole),
        26..30 => Operation::Copy { to: near_boundary(random, FILE_BYTES) },
        30 => Operation::Sync,
        _ => Operation::Reopen,
    }
}

fn open(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).open(path)?)
}

struct Exerciser<'a> {
    path: &'a Path,
    file: File,
    model: SparseFile,
}

impl Exerciser<'_> {
    fn apply(&mut self, operation: Operation, offset: u64, length: u64, seed: u64) -> Result<()> {
        let size = self.model.size();
        let within = length.min(size.saturating_sub(offset));
        match operation {
            Operation::Read => self.check_content(offset, within)?,
            Operation::Write => {
                let bytes = pattern(seed, length);
                self.file.write_all_at(&bytes, offset)?;
                self.model.write(offset, &bytes);
            }
            Operation::MapWrite if within > 0 => {
                // The pages stay dirty in the kernel, so that later operations must write them back first.
                let bytes = pattern(seed, within);
                Mapping::shared(&self.file, 0, size as usize)?.store(offset as usize, &bytes);
                self.model.write(offset, &bytes);
            }
            Operation::Truncate => {
                self.file.set_len(offset)?;
                self.model.truncate(offset);
            }
            Operation::Fallocate(mode) => {
                rustix::fs::fallocate(&self.file, mode, offset, length)?;
                self.model.fallocate(mode, offset, length);
            }
            Operation::Seek(whence) if offset < size => {
                let found = sparse_file::seek(&self.file, whence, offset, size)?;
                let bounds = self.model.seek_bounds(whence, offset);
                ensure!(bounds.contains(&found), "lseek returned {found}, which is not in {bounds:?}");
            }
            Operation::MapWrite | Operation::Seek(_) => {}
            Operation::Copy { to } => {
                // The ranges must not overlap.
                let length = within.min(to.abs_diff(offset));
                let copied = sparse_file::copy(&self.file, offset, &self.file, to, length)?;
                ensure!(copied == length, "{copied} bytes of {length} were copied");
                self.model.write(to, &self.model.read(offset, length));
            }
            Operation::Sync => self.file.sync_all()?,
            Operation::Reopen => self.reopen().and_then(|()| self.check_all())?,
        }
        Ok(())
    }

    /// Closes the file, opens it again and drops the kernel's pages.
    fn reopen(&mut self) -> Result<()> {
        syscall::close(std::mem::replace(&mut self.file, File::open("/dev/null")?))?;
        self.file = open(self.path)?;
        Ok(rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed)?)
    }

    fn check_attributes(&self) -> Result<()> {
        let (metadata, size) = (self.file.metadata()?, self.model.size());
        ensure!(metadata.len() == size, "the size is {}, not {size}", metadata.len());
        Ok(())
    }

    fn check_all(&self) -> Result<()> {
        let (sectors, bounds) = (self.file.metadata()?.blocks(), self.model.sector_bounds());
        // An open file without data has one sector, because the kernel might hold dirty pages.
        let bounds = *bounds.start()..=1.max(*bounds.end());
        ensure!(bounds.contains(&sectors), "st_blocks is {sectors}, which is not in {bounds:?}");
        self.model.check_extents(&self.file).map_err(|error| anyhow!(error))?;
        self.check_content(0, self.model.size())
    }

    fn check_content(&self, offset: u64, length: u64) -> Result<()> {
        let (mut found, expected) = (vec![0; length as usize], self.model.read(offset, length));
        self.file.read_exact_at(&mut found, offset)?;
        let same = || found.iter().zip(&expected).take_while(|(one, other)| one == other).count() as u64;
        ensure!(found == expected, "the content is wrong from offset {}", offset + same());
        Ok(())
    }
}
