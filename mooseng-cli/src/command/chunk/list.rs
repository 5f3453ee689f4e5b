//! `mooseng chunk list` and `mooseng chunk show`: chunks with their files and copies.

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use mooseng_protocol::pb;

use crate::Target;
use crate::admin::{self, Cells, Chunk, Copy};
use crate::output;

/// Arguments of `chunk list`.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    condition: Condition,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Condition {
    /// List chunks with no readable copy
    #[arg(long)]
    missing: bool,
    /// List chunks with one readable copy and a higher goal
    #[arg(long)]
    endangered: bool,
    /// List chunks with fewer copies than their goal
    #[arg(long)]
    undergoal: bool,
    /// List chunks with more copies than their goal
    #[arg(long)]
    overgoal: bool,
    /// List chunks with a copy that may have lost writes when its server stopped
    #[arg(long)]
    in_doubt: bool,
    /// List chunks with a copy that must move because of a drain or its storage class
    #[arg(long)]
    misplaced: bool,
}

/// Arguments of `chunk show`.
#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Chunk id, in decimal or in hexadecimal with 0x
    chunk: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Condition {
    fn wanted(&self) -> pb::ChunkCondition {
        match self {
            Self { missing: true, .. } => pb::ChunkCondition::Missing,
            Self { endangered: true, .. } => pb::ChunkCondition::Endangered,
            Self { undergoal: true, .. } => pb::ChunkCondition::UnderGoal,
            Self { overgoal: true, .. } => pb::ChunkCondition::OverGoal,
            Self { misplaced: true, .. } => pb::ChunkCondition::Misplaced,
            Self { .. } => pb::ChunkCondition::InDoubt,
        }
    }
}

const HEAD: [&str; 5] = ["CHUNK", "INDEX", "LIVE", "COPIES", "FILE"];

fn row(chunk: &Chunk) -> Vec<String> {
    let file = match chunk.file.as_ref() {
        Some(file) => file.describe(),
        None => format!("inode {}", chunk.inode),
    };
    vec![format!("{:#x}", chunk.chunk), chunk.index.to_string(), chunk.count(), chunk.format_copies(), file]
}

pub(super) fn list(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let condition = args.condition.wanted().into();
    let request = pb::ListChunksRequest { condition, ..Default::default() };
    let mut table = output::Table::new(&HEAD);
    let mut show = |chunks: Vec<Chunk>| {
        if args.json {
            return chunks.iter().try_for_each(output::json_line);
        }
        table.print(&chunks.iter().map(row).collect::<Vec<_>>());
        Ok(())
    };
    let unanswered = Cells::open(target)?.each(|masters| admin::chunks(masters, request, true, &mut show))?;
    unanswered.require_none()?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn show(target: &Target, args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let only = number(&args.chunk)?;
    let mut found = None;
    let request = pb::ListChunksRequest { only, ..Default::default() };
    admin::chunks(&Cells::open(target)?.owner(only), request, true, |chunks| {
        found = chunks.into_iter().next();
        Ok(())
    })?;
    let chunk = found.with_context(|| format!("chunk {only:#x} belongs to no file"))?;
    if args.json {
        output::json(&chunk)?;
        return Ok(ExitCode::SUCCESS);
    }
    output::line(&format!(
        "chunk {only:#x}: inode {}, index {}, version {}, {} of {} copies live{}{}",
        chunk.inode,
        chunk.index,
        chunk.version,
        chunk.live,
        chunk.wanted,
        if chunk.leased { ", being written" } else { "" },
        chunk.conditions.iter().map(|name| format!(", {name}")).collect::<String>()
    ));
    match &chunk.file {
        // If the reply has all names of the file, each gets a line.
        Some(file) if file.links as usize == file.paths.len() && file.links > 0 => {
            for path in &file.paths {
                output::line(&format!("file: {}", output::printable(path)));
            }
        }
        Some(file) => output::line(&format!("file: {}", file.describe())),
        None => {}
    }
    let row = |copy: &Copy| {
        let version = if copy.version == 0 { "-".to_owned() } else { copy.version.to_string() };
        let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
        vec![copy.name.clone(), copy.state.clone(), version, yes(copy.verified), yes(copy.counted)]
    };
    let rows: Vec<Vec<String>> = chunk.copies.iter().map(row).collect();
    output::table(&["CHUNKSERVER", "COPY", "VERSION", "VERIFIED", "COUNTED"], &rows);
    Ok(ExitCode::SUCCESS)
}

/// Parses a chunk id as it is displayed.
pub(super) fn number(word: &str) -> anyhow::Result<u64> {
    let number = match word.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => word.parse(),
    };
    let number = number.with_context(|| format!("invalid chunk id {word:?}"))?;
    if number == 0 {
        bail!("invalid chunk id 0");
    }
    Ok(number)
}
