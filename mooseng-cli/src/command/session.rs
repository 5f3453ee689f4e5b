//! `mooseng session`: lists the clients' sessions, and evicts one.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Cells, Session, SessionFile};
use crate::exit::Exit;
use crate::output;

/// Session subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// Show who has the file system mounted, with operations per second, open files and leases
    List(ListArgs),
    /// End a session; its client loses the data that it has not committed
    Evict(EvictArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Show only the session with this number, and the paths of its files
    session: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EvictArgs {
    /// The number that `mooseng session list` shows
    session: u64,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Show the session and its files, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    sessions: &'a [Session],
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<&'a [SessionFile]>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unanswered_cells: Vec<u16>,
}

#[derive(Serialize)]
struct Evicted<'a> {
    dry_run: bool,
    session: &'a Session,
    files: &'a [SessionFile],
}

pub(crate) fn run(target: &Target, command: &SessionCommand) -> anyhow::Result<ExitCode> {
    match command {
        SessionCommand::List(args) => list(target, args)?,
        SessionCommand::Evict(args) => evict(target, args)?,
    }
    Ok(Exit::Done.into())
}

fn list(target: &Target, args: &ListArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let mut sessions = Vec::new();
    let mut files = None;
    // One session is looked up only in its own cell; a list covers all cells.
    let owner = args.session.map(|id| vec![masters_of(&cells, id).cell()]);
    let unanswered = cells.each_of(&owner.unwrap_or_else(|| cells.covered()), |masters| {
        match args.session {
            Some(id) => {
                let (session, own) = admin::session(masters, id)?;
                sessions = vec![session];
                files = Some(own);
            }
            None => sessions.extend(admin::sessions(masters)?),
        }
        Ok(())
    })?;
    if args.json {
        output::json(&Listed {
            sessions: &sessions,
            files: files.as_deref(),
            unanswered_cells: unanswered.ids(),
        })?;
    } else {
        print(&cells, &sessions, files.as_deref().unwrap_or_default());
    }
    unanswered.require_none()
}

/// Returns the masters that know whether this session exists.
fn masters_of(cells: &Cells, session: u64) -> admin::Masters {
    if cells.selected.is_some() || !cells.are_several() { cells.chosen() } else { cells.owner(session) }
}

fn print(cells: &Cells, sessions: &[Session], files: &[SessionFile]) {
    let row = |session: &Session| {
        [
            session.id.to_string(),
            output::name(&session.name),
            if session.address.is_empty() { "-".into() } else { session.address.clone() },
            output::name(&session.region),
            session.state.clone(),
            output::duration(Duration::from_secs(session.idle_ms / 1000)),
            session.open_files.map_or_else(|| "-".into(), |count| count.to_string()),
            session.read_leases.to_string(),
            session.delegations.to_string(),
            session.write_leases.to_string(),
            output::or_dash(session.operations_per_s.map(|rate| format!("{rate:.0}"))),
        ]
        .into_iter()
        .chain(cells.are_several().then(|| output::raw_name(&cells.owner(session.id).full_path(b"/"))))
        .collect()
    };
    let head = [
        "SESSION",
        "CLIENT",
        "ADDRESS",
        "REGION",
        "STATE",
        "IDLE",
        "OPEN",
        "CACHED",
        "DELEGATED",
        "WRITING",
        "OPS/S",
    ];
    let head: Vec<&str> = head.into_iter().chain(cells.are_several().then_some("CELL")).collect();
    output::table_with_optional(&head, "REGION", sessions.iter().map(row).collect());
    if !files.is_empty() {
        let row = |file: &SessionFile| {
            vec![
                file.inode.to_string(),
                if file.writing { "writing" } else { "open" }.into(),
                file.names.describe(),
            ]
        };
        output::line("");
        output::table(&["INODE", "USE", "FILE"], &files.iter().map(row).collect::<Vec<_>>());
    }
}

fn evict(target: &Target, args: &EvictArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let masters = masters_of(&cells, args.session);
    let (session, files) = admin::session(&masters, args.session)?;
    let named = format!("session {} of {}", session.id, output::name(&session.name));
    if !args.json {
        print(&cells, std::slice::from_ref(&session), &files);
    }
    if !args.dry_run {
        if !args.yes {
            confirm(&named)?;
        }
        let _waiting = output::Progress::new("waiting for its leases to expire", "");
        admin::call_leader(&masters, &pb::EvictSessionRequest { session: session.id })?;
    }
    if args.json {
        return output::json(&Evicted { dry_run: args.dry_run, session: &session, files: &files });
    }
    let done = if args.dry_run { "would be evicted, and lose" } else { "was evicted, and has lost" };
    output::line(&format!("\n{named} {done} any data that it has not committed"));
    if cells.are_several() {
        output::note(&format!(
            "this concerns only {}; the mount's sessions in other cells remain",
            masters.cell_name()
        ));
    }
    Ok(())
}

fn confirm(named: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(
            Exit::Usage.error(anyhow!("evicting {named} loses its uncommitted data: confirm with --yes"))
        );
    }
    output::note(&format!("evict {named}? It loses the data that it has not committed. [y/N]"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was evicted");
    Ok(())
}
