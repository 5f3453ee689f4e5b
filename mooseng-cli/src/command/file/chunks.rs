//! `mooseng file info` and `mooseng file check`: show the chunks of files, their copies and their health.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use serde::Serialize;

use super::access::Access;
use super::objects::Object;
use super::walk::{Skipped, in_parallel, walk};
use crate::admin::{self, Chunk};
use crate::{Target, output};

/// Arguments of `file info` and `file check`.
#[derive(Debug, Args)]
pub(crate) struct ChunksArgs {
    /// Files, on a mount or from the file system root; for `check`, also directories
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// The JSON form of a file.
#[derive(Debug, Serialize)]
pub(super) struct File {
    schema: u32,
    pub(super) path: String,
    inode: u64,
    size_bytes: u64,
    /// Whether all its data is readable and meets its goal.
    #[serde(rename = "well")]
    healthy: bool,
    /// Excludes holes. A small file may be stored inline in the metadata.
    pub(super) chunks: Vec<Chunk>,
}

/// The last line of the check of a directory.
#[derive(Debug, Serialize)]
struct TreeReport {
    path: String,
    #[serde(rename = "well")]
    healthy: bool,
    files: u64,
    unhealthy_files: u64,
    /// Objects that could not be examined.
    skipped: u64,
}

impl File {
    pub(super) fn query(access: &Access<'_>, object: &Object) -> anyhow::Result<Self> {
        let Object { path, stat } = object;
        ensure!(stat.is_file(), "{} is not a regular file and has no chunks", output::path(path));
        let chunks = access.chunks(object)?;
        let healthy = chunks.iter().all(Chunk::is_healthy);
        let path = output::json_path(path);
        Ok(Self { schema: 1, path, inode: stat.ino(), size_bytes: stat.length(), healthy, chunks })
    }

    /// Shows the verdict and the unhealthy chunks.
    fn print_check(&self, json: bool) -> anyhow::Result<()> {
        if json {
            return output::json_line(self);
        }
        let bad = self.chunks.iter().filter(|chunk| !chunk.is_healthy());
        let verdict = if self.healthy {
            "healthy".into()
        } else {
            format!("UNHEALTHY: {} chunks", bad.clone().count())
        };
        output::line(&format!("{}, {verdict}", self.head()));
        show(&mut bad.into_iter());
        Ok(())
    }

    fn head(&self) -> String {
        let content = match self.chunks.len() {
            0 if self.size_bytes == 0 => "empty".to_owned(),
            0 => "no chunks (stored inline, or sparse)".to_owned(),
            1 => "1 chunk".to_owned(),
            many => format!("{many} chunks"),
        };
        let size = output::bytes(self.size_bytes);
        format!("{}: inode {}, {size}, {content}", output::printable(&self.path), self.inode)
    }
}

/// Shows the chunks. Exits with 0 regardless of their health.
pub(super) fn info(target: &Target, args: &ChunksArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    for path in &args.paths {
        let file = File::query(&access, &access.object_to_read(path)?)?;
        if args.json {
            output::json_line(&file)?;
            continue;
        }
        output::line(&file.head());
        show(&mut file.chunks.iter());
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows only unhealthy chunks, and of a directory only the unhealthy files. Exits with 1 if there are any.
pub(super) fn check(target: &Target, args: &ChunksArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    let mut all_healthy = true;
    let mut is_counting = false;
    let mut skipped = Skipped::default();
    for path in &args.paths {
        let object = access.object_to_read(path)?;
        if object.stat.is_dir() {
            let report = check_tree(&access, &object, args.json)?;
            all_healthy &= report.unhealthy_files == 0;
            skipped.0 += report.skipped;
        } else {
            let file = File::query(&access, &object)?;
            all_healthy &= file.healthy;
            file.print_check(args.json)?;
        }
        // A chunk may only seem unhealthy while the leader is still counting. Asking about that needs a named cluster
        // and its key.
        if !all_healthy && !is_counting && access.is_named() {
            is_counting = !admin::chunk_health(&access.owner(&object)?)?.complete;
        }
    }
    if is_counting {
        output::note("the leader has not checked all chunks yet; try again later");
    }
    skipped.require_none()?;
    Ok(if all_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn check_tree(access: &Access<'_>, root: &Object, json: bool) -> anyhow::Result<TreeReport> {
    let mut files = 0;
    let mut unhealthy_files = 0;
    let mut skipped = Skipped::default();
    walk(access, root, "checking", &mut skipped, |batch, skipped| {
        let regular: Vec<&Object> = batch.iter().filter(|object| object.stat.is_file()).collect();
        for file in in_parallel(&regular, |object| File::query(access, object)) {
            let Some(file) = skipped.filter(file)? else { continue };
            files += 1;
            if !file.healthy {
                unhealthy_files += 1;
                file.print_check(json)?;
            }
        }
        Ok(())
    })?;
    let path = output::json_path(&root.path);
    let skipped = skipped.0;
    let report =
        TreeReport { path, healthy: unhealthy_files + skipped == 0, files, unhealthy_files, skipped };
    if json {
        output::json_line(&report)?;
    } else {
        let verdict =
            if unhealthy_files == 0 { "all healthy".into() } else { format!("{unhealthy_files} UNHEALTHY") };
        output::line(&format!("{}: {files} files checked, {verdict}", output::path(&root.path)));
    }
    Ok(report)
}

fn show(chunks: &mut dyn Iterator<Item = &Chunk>) {
    let row = |chunk: &Chunk| {
        let conditions = if chunk.is_healthy() { "healthy".to_owned() } else { chunk.conditions.join(", ") };
        let number = format!("{:#x}", chunk.chunk);
        let index = chunk.index.to_string();
        let version = chunk.version.to_string();
        vec![index, number, version, chunk.count(), conditions, chunk.format_copies()]
    };
    let rows: Vec<Vec<String>> = chunks.map(row).collect();
    if !rows.is_empty() {
        output::table(&["INDEX", "CHUNK", "VERSION", "LIVE", "STATE", "COPIES"], &rows);
    }
}
