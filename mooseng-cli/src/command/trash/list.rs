//! `mooseng trash list`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::contents::{self, Deleted};
use crate::{Target, admin, output};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List only entries at or below this path, on a mount or from the file system root
    path: Option<PathBuf>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    schema: u32,
    inode: u64,
    path: &'a str,
    is_directory: bool,
    length_bytes: u64,
    uid: u32,
    deleted_unix_s: i64,
    kept_until_unix_s: i64,
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    args.path.iter().for_each(|path| contents::publish_removals(path));
    let mut found = contents::of(&masters)?;
    let below = args.path.as_deref().map(|path| contents::select(&masters, &found, path)).transpose()?;
    found.retain(|it| below.as_ref().is_none_or(|path| it.is_at_or_below(path)));
    found.sort_by(|one, other| (one.deleted, &one.path).cmp(&(other.deleted, &other.path)));
    if args.json {
        found.iter().try_for_each(|it| {
            output::json_line(&Listed {
                schema: 1,
                inode: it.inode,
                path: &output::raw_name(&it.path),
                is_directory: it.is_directory,
                length_bytes: it.length_bytes,
                uid: it.uid,
                deleted_unix_s: it.deleted.timespec().0,
                kept_until_unix_s: it.end.timespec().0,
            })
        })?;
    } else if found.is_empty() {
        output::line("no entries");
        output::note(
            "the trash is enabled per storage class: mooseng class change CLASS --trash-retention 24h",
        );
    } else {
        output::table(
            &["DELETED", "EXPIRES", "INODE", "LENGTH", "PATH"],
            &found.iter().map(row).collect::<Vec<_>>(),
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn row(it: &Deleted) -> Vec<String> {
    vec![
        output::time(it.deleted),
        output::time(it.end),
        it.inode.to_string(),
        if it.is_directory { "-".to_owned() } else { output::bytes(it.length_bytes) },
        format!("{}{}", it.display_path(), if it.is_directory { "/" } else { "" }),
    ]
}
