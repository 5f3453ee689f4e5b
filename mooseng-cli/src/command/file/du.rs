//! `mooseng file du`: sums up the length of a tree's files, and the space that their copies and shards take.

use std::collections::HashSet;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mooseng_types::CHUNK_SIZE;
use serde::Serialize;

use super::access::Access;
use super::objects::Object;
use super::walk::{Skipped, in_parallel, walk};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct DuArgs {
    /// Files and directories, on a mount or from the file system root
    #[arg(default_value = ".")]
    paths: Vec<PathBuf>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Default, Serialize)]
struct Usage {
    path: String,
    /// A file with several names counts once.
    files: u64,
    directories: u64,
    /// Symbolic links, devices, pipes and sockets.
    others: u64,
    chunks: u64,
    length_bytes: u64,
    /// What the live copies and shards hold. A hole inside a chunk counts as data.
    stored_bytes: u64,
    /// Objects that could not be examined, and are in none of the sums.
    skipped: u64,
}

pub(super) fn run(target: &Target, args: &DuArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    let roots =
        args.paths.iter().map(|path| access.object_to_read(path)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut skipped = Skipped::default();
    let mut rows = Vec::new();
    for root in &roots {
        let usage = measure(&access, root)?;
        skipped.0 += usage.skipped;
        if args.json {
            output::json_line(&usage)?;
        }
        let counts = [usage.files, usage.directories, usage.chunks].map(|count| count.to_string());
        let sizes = [usage.length_bytes, usage.stored_bytes].map(output::bytes);
        rows.push(sizes.into_iter().chain(counts).chain([usage.path]).collect());
    }
    if !args.json {
        output::table(&["LENGTH", "STORED", "FILES", "DIRECTORIES", "CHUNKS", "PATH"], &rows);
    }
    skipped.require_none()?;
    Ok(ExitCode::SUCCESS)
}

fn measure(access: &Access<'_>, root: &Object) -> anyhow::Result<Usage> {
    let mut usage = Usage { path: output::json_path(&root.path), ..Usage::default() };
    let mut skipped = Skipped::default();
    let mut seen_hard_links = HashSet::new();
    walk(access, root, "measuring", &mut skipped, |batch, skipped| {
        let mut files = Vec::new();
        for object in batch {
            if object.stat.is_dir() {
                usage.directories += 1;
            } else if !object.stat.is_file() {
                usage.others += 1;
            } else if object.stat.nlink() == 1 || seen_hard_links.insert(object.stat.ino()) {
                files.push(object);
            }
        }
        for (file, chunks) in files.iter().zip(in_parallel(&files, |file| access.chunks(file))) {
            let Some(chunks) = skipped.filter(chunks)? else { continue };
            let length = file.stat.length();
            usage.files += 1;
            usage.chunks += chunks.len() as u64;
            usage.length_bytes = usage.length_bytes.saturating_add(length);
            usage.stored_bytes += chunks
                .iter()
                .map(|chunk| stored(length, chunk.index, chunk.live, chunk.data_shards))
                .sum::<u64>();
        }
        Ok(())
    })?;
    Ok(Usage { skipped: skipped.0, ..usage })
}

/// The bytes in the live copies or shards of one chunk of a file. `data_shards` is 0 for a replicated chunk.
fn stored(file_length: u64, index: u32, live: u32, data_shards: u32) -> u64 {
    let length = file_length.saturating_sub(u64::from(index) * CHUNK_SIZE).min(CHUNK_SIZE);
    length.div_ceil(data_shards.max(1).into()) * u64::from(live)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_bytes_count_copies_and_parity() {
        assert_eq!(stored(CHUNK_SIZE + 10, 0, 2, 0), 2 * CHUNK_SIZE);
        assert_eq!(stored(CHUNK_SIZE + 10, 1, 3, 0), 30);
        assert_eq!(stored(CHUNK_SIZE, 0, 6, 4), CHUNK_SIZE * 3 / 2);
        assert_eq!(stored(10, 5, 2, 0), 0);
    }
}
