//! `mooseng trash list`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::contents::{self, Contents, Deleted};
use crate::author::{Author, UserNames};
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
    deleted_by: &'a Author,
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let cells = admin::Cells::open(target)?;
    let Contents { all: mut found, paths, unanswered } = contents::at(&cells, args.path.as_slice())?;
    found.retain(|object| paths.iter().all(|path| object.is_at_or_below(path)));
    found.sort_by(|one, other| (one.deleted, &one.path).cmp(&(other.deleted, &other.path)));
    if args.json {
        found.iter().try_for_each(|object| {
            output::json_line(&Listed {
                schema: 1,
                inode: object.inode,
                path: &output::raw_name(&object.path),
                is_directory: object.is_directory,
                length_bytes: object.length_bytes,
                uid: object.uid,
                deleted_unix_s: object.deleted.timespec().0,
                kept_until_unix_s: object.end.timespec().0,
                deleted_by: &object.deleter,
            })
        })?;
    } else if found.is_empty() && unanswered.is_empty() {
        output::line("no entries");
        output::note(
            "the trash is enabled per storage class: mooseng class change CLASS --trash-retention 24h",
        );
        output::note("recent deletions are also in: mooseng changes --action remove");
    } else if !found.is_empty() {
        let mut users = UserNames::default();
        output::table(
            &["DELETED", "EXPIRES", "INODE", "LENGTH", "USER", "CLIENT", "PATH"],
            &found.iter().map(|object| row(object, &mut users)).collect::<Vec<_>>(),
        );
    }
    unanswered.require_none()?;
    Ok(ExitCode::SUCCESS)
}

fn row(deleted: &Deleted, users: &mut UserNames) -> Vec<String> {
    vec![
        output::time(deleted.deleted),
        output::time(deleted.end),
        deleted.inode.to_string(),
        if deleted.is_directory { "-".to_owned() } else { output::bytes(deleted.length_bytes) },
        users.show(deleted.deleter.uid),
        deleted.deleter.shown_client(),
        format!("{}{}", deleted.display_path(), if deleted.is_directory { "/" } else { "" }),
    ]
}
