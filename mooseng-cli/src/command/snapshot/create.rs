//! `mooseng snapshot create`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_types::snapshot::dated_name;
use serde_json::json;

use crate::admin::{self, Cells};
use crate::command::file::objects::Object;
use crate::{Target, output};

/// How long writers get to flush, and when the wait is first mentioned.
const WAIT_MAX: Duration = Duration::from_secs(120);
const NOTE_AFTER: Duration = Duration::from_secs(5);
/// The bounds of the pause between two requests.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// A directory, on a mount or from the file system root
    path: PathBuf,
    /// The snapshot's name [default: the date and time in UTC]
    name: Option<String>,
    /// Only check the request
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Repeats a request for a snapshot until it is taken.
pub(in crate::command) fn until_taken(
    ask: impl Fn() -> Result<pb::CreateSnapshotReply>,
) -> Result<pb::CreateSnapshotReply> {
    let (clock, mut is_noted) = (SystemClock::default(), false);
    loop {
        let reply = ask()?;
        let writer = if reply.blocking_session == 0 {
            "a mount".into()
        } else {
            format!("session {}", reply.blocking_session)
        };
        match clock.monotonic() {
            _ if reply.is_taken => return Ok(reply),
            waited if waited > WAIT_MAX => bail!(
                "{writer} has not flushed its files: bring it and its chunkservers back, or end it with `mooseng session evict`"
            ),
            waited if waited > NOTE_AFTER && !std::mem::replace(&mut is_noted, true) => {
                output::note(&format!("waiting for {writer} to flush its files"))
            }
            waited => clock.sleep((waited / 8).clamp(PAUSE_MIN, PAUSE_MAX)),
        }
    }
}

pub(super) fn take(target: &Target, directory: &Path, name: &str, dry_run: bool) -> Result<()> {
    let (masters, path) = Cells::open(target)?.place(directory)?;
    let request = pb::CreateSnapshotRequest {
        path: path.into(),
        name: name.to_owned().into(),
        token: SystemEntropy.next_u64(),
        backups_kept: 0,
        dry_run,
    };
    let ask = || admin::call_leader(&masters, &request);
    for junction in
        if dry_run { ask() } else { until_taken(ask) }.with_context(|| output::path(directory))?.junctions
    {
        output::note(&format!(
            "the subdirectory {} is another cell, and needs snapshots of its own",
            output::raw_name(&junction.path)
        ));
    }
    Ok(())
}

pub(super) fn run(target: &Target, args: &CreateArgs) -> Result<()> {
    let name = args.name.clone().unwrap_or_else(|| dated_name("", SystemClock::default().wall()));
    take(target, &args.path, &name, args.dry_run)?;
    let path = args.path.join(mooseng_types::snapshot::DIRECTORY).join(&name);
    if !args.dry_run && Object::at(&args.path).is_ok() && !path.exists() {
        output::note(
            "this mount does not show the snapshot: if it uses a mirror, read it in the primary's region",
        );
    }
    if args.json {
        return output::json(
            &json!({ "name": name, "path": output::json_path(&path), "dry_run": args.dry_run }),
        );
    }
    output::line(&format!(
        "{} {}",
        if args.dry_run { "would create" } else { "created" },
        output::path(&path)
    ));
    Ok(())
}
