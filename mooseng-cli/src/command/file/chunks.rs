//! `mooseng file info` and `mooseng file check`: show the chunks of files, their copies and their health.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::objects;
use crate::Target;
use crate::admin::{self, Chunk, Masters};
use crate::output;

/// Arguments of `file info` and `file check`.
#[derive(Debug, Args)]
pub(crate) struct ChunksArgs {
    /// Files on a mounted MooseNG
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

impl File {
    pub(super) fn query(masters: &Masters, path: &Path) -> anyhow::Result<Self> {
        let inode = objects::inode_of(path)?;
        let found = fs::symlink_metadata(path).with_context(|| path.display().to_string())?;
        ensure!(found.is_file(), "{} is not a regular file and has no chunks", path.display());
        let mut chunks = Vec::new();
        let request = pb::ListChunksRequest { inode, ..Default::default() };
        admin::chunks(masters, request, false, |more| {
            chunks.extend(more);
            Ok(())
        })?;
        let healthy = chunks.iter().all(Chunk::is_healthy);
        let path = path.display().to_string();
        Ok(Self { schema: 1, path, inode, size_bytes: found.len(), healthy, chunks })
    }

    fn head(&self) -> String {
        let content = match self.chunks.len() {
            0 if self.size_bytes == 0 => "empty".to_owned(),
            0 => "no chunks (stored inline, or sparse)".to_owned(),
            1 => "1 chunk".to_owned(),
            many => format!("{many} chunks"),
        };
        let size = output::bytes(self.size_bytes);
        format!("{}: inode {}, {size}, {content}", output::name(&self.path), self.inode)
    }
}

/// Shows the chunks. Exits with 0 regardless of their health.
pub(super) fn info(target: &Target, args: &ChunksArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    for path in &args.paths {
        let file = File::query(&masters, path)?;
        if args.json {
            output::json_line(&file)?;
            continue;
        }
        output::line(&file.head());
        show(&mut file.chunks.iter());
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows only unhealthy chunks. Exits with 1 if there are any.
pub(super) fn check(target: &Target, args: &ChunksArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let mut all_healthy = true;
    for path in &args.paths {
        let file = File::query(&masters, path)?;
        all_healthy &= file.healthy;
        if args.json {
            output::json_line(&file)?;
            continue;
        }
        let bad = file.chunks.iter().filter(|chunk| !chunk.is_healthy()).count();
        let verdict = if bad == 0 { "healthy".into() } else { format!("UNHEALTHY: {bad} chunks") };
        output::line(&format!("{}, {verdict}", file.head()));
        show(&mut file.chunks.iter().filter(|chunk| !chunk.is_healthy()));
    }
    if !all_healthy && !admin::chunk_health(&masters)?.complete {
        output::note("the leader has not checked all chunks yet; try again later");
    }
    Ok(if all_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(chunks: &mut dyn Iterator<Item = &Chunk>) {
    let row = |chunk: &Chunk| {
        let conditions = if chunk.is_healthy() { "healthy".to_owned() } else { chunk.conditions.join(", ") };
        let number = format!("{:#x}", chunk.chunk);
        let (index, version) = (chunk.index.to_string(), chunk.version.to_string());
        vec![index, number, version, chunk.count(), conditions, chunk.format_copies()]
    };
    let rows: Vec<Vec<String>> = chunks.map(row).collect();
    if !rows.is_empty() {
        output::table(&["INDEX", "CHUNK", "VERSION", "LIVE", "STATE", "COPIES"], &rows);
    }
}
