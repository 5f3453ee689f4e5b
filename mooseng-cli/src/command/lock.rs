//! `mooseng lock`: lists the file locks of all mounts, and breaks those of a file.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use clap::{Args, Subcommand, value_parser};
use mooseng_protocol::pb;
use serde::Serialize;

use super::file::access::Access;
use crate::Target;
use crate::admin::{self, Lock, OnLocalPath, Unanswered};
use crate::exit::Exit;
use crate::output;

/// Lock subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum LockCommand {
    /// Show who holds file locks, and who waits for them
    List(Selection),
    /// Take the locks on a file from their holders, which lose their unwritten changes
    Break(BreakArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Only this file, on a mount or from the file system root
    path: Option<PathBuf>,
    /// Only the file with this number
    #[arg(long, conflicts_with = "path", value_parser = value_parser!(u64).range(1..))]
    inode: Option<u64>,
    /// Only the locks of this session
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    session: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("file").args(["path", "inode"]).required(true))]
pub(crate) struct BreakArgs {
    #[command(flatten)]
    selection: Selection,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Show the locks, without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    dry_run: Option<bool>,
    locks: &'a [Lock],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unanswered_cells: Vec<u16>,
}

impl Selection {
    fn locks(
        &self,
        access: &Access<'_>,
        on_local_path: OnLocalPath,
    ) -> anyhow::Result<(Vec<Lock>, Unanswered)> {
        let cells = access.cells()?;
        // A program locks the file that a symbolic link leads to.
        let resolve =
            |path| access.follow(access.resolve(path, on_local_path)?).map(|object| object.stat.ino());
        let inode = self.path.as_deref().map(resolve).transpose()?.or(self.inode);
        // An inode's or a session's id contains its cell, so only that cell is asked, unless `--cell` selects one.
        // Without either id, all cells are asked.
        let owner = inode.or(self.session).map(|id| cells.selected.unwrap_or(cells.owner(id).cell()));
        let mut locks = Vec::new();
        let unanswered =
            cells.each_of(&owner.map_or_else(|| cells.covered(), |cell| vec![cell]), |masters| {
                locks.extend(admin::locks(masters, inode, self.session)?);
                Ok(())
            })?;
        Ok((locks, unanswered))
    }
}

pub(crate) fn run(target: &Target, command: &LockCommand) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    match command {
        LockCommand::List(selection) => {
            let (locks, unanswered) = selection.locks(&access, OnLocalPath::Note)?;
            if selection.json {
                output::json(&Listed { dry_run: None, locks: &locks, unanswered_cells: unanswered.ids() })?;
            } else if !locks.is_empty() {
                print(&locks);
            } else if unanswered.is_empty() {
                output::line("no locks");
            }
            unanswered.require_none()?;
        }
        LockCommand::Break(args) => break_locks(&access, args)?,
    }
    Ok(Exit::Done.into())
}

fn print(locks: &[Lock]) {
    let row = |lock: &Lock| {
        let details = lock.details.as_ref().map_or_else(
            || ["-"; 4].map(String::from),
            |details| {
                let last = match details.last_byte {
                    Some(last) => last.to_string(),
                    None => "end".into(),
                };
                [
                    details.pid.to_string(),
                    details.kind.into(),
                    details.mode.into(),
                    format!("{}-{last}", details.first_byte),
                ]
            },
        );
        let state = [lock.state, if lock.lapsed { ",lapsed" } else { "" }].concat();
        let file = lock.names.as_ref().map(admin::File::describe).unwrap_or_default();
        let holder = [lock.session.to_string(), output::name(&lock.client)];
        holder.into_iter().chain(details).chain([state, lock.inode.to_string(), file]).collect()
    };
    let head = ["SESSION", "CLIENT", "PID", "KIND", "MODE", "BYTES", "STATE", "INODE", "FILE"];
    output::table(&head, &locks.iter().map(row).collect::<Vec<_>>());
    if locks.iter().any(|lock| lock.details.is_none()) {
        output::note(
            "a client that keeps a file's locks itself has not answered; it may hold any lock on it",
        );
    }
}

fn break_locks(access: &Access<'_>, args: &BreakArgs) -> anyhow::Result<()> {
    let (mut locks, unanswered) = args.selection.locks(access, OnLocalPath::Refuse)?;
    unanswered.require_none()?;
    locks.retain(|lock| lock.state != "waiting");
    ensure!(!locks.is_empty(), "no such lock is held: see mooseng lock list");
    if !args.selection.json {
        print(&locks);
    }
    let holders: BTreeSet<(u64, u64)> = locks.iter().map(|lock| (lock.inode, lock.session)).collect();
    if !args.dry_run {
        if !args.yes {
            confirm()?;
        }
        for &(inode, session) in &holders {
            admin::call_leader(&access.cells()?.owner(inode), &pb::BreakLocksRequest { inode, session })?;
        }
    }
    if args.selection.json {
        return output::json(&Listed {
            dry_run: Some(args.dry_run),
            locks: &locks,
            unanswered_cells: Vec::new(),
        });
    }
    output::line(if args.dry_run {
        "\nthese locks would be broken, and their holders would lose their unwritten changes"
    } else {
        "\nthese locks were broken; their holders get an I/O error until they reopen the file"
    });
    Ok(())
}

fn confirm() -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        let error = anyhow!("breaking a lock discards its holder's unwritten changes: confirm with --yes");
        return Err(Exit::Usage.error(error));
    }
    output::note("break these locks? Their holders lose their unwritten changes. [y/N]");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "no lock was broken");
    Ok(())
}
