//! `mooseng backup list`: the backups on the chunkservers.

use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::Args;
use mooseng_protocol::backup::BackupKey;
use serde::Serialize;

use super::discovery::{Discovery, Found, found_in};
use super::source::Source;
use super::{Backup, KeyArgs};
use crate::{Target, admin, output, overview};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Ask no master, but start from these chunkservers or paths of their disks
    #[arg(long, value_name = "HOST|PATH", value_delimiter = ',')]
    from: Vec<String>,
    #[command(flatten)]
    key: KeyArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Listing {
    backups: Vec<Backup>,
    /// The chunkservers that may have others.
    unreachable: Vec<String>,
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let (found, survey) = if args.from.is_empty() {
        let survey = admin::masters(target).and_then(|masters| admin::survey_backups(&masters));
        let survey = survey.context("ask the masters for the chunkservers, since --from names none")?;
        (found_in(&survey, None), survey)
    } else {
        let secret = args.key.load(target)?;
        let mut discovery = Discovery::new(&secret);
        discovery.search(&args.from)?;
        (discovery.found(Some(&BackupKey::new(secret.bytes()))), discovery.survey)
    };
    ensure!(
        !found.is_empty() || !survey.replies.is_empty(),
        "no chunkserver has replied, and no backup was found"
    );
    let describe = |found: &Found| {
        Backup::new(&found.header, found.length_bytes, found.copies.iter().map(Source::name).collect())
    };
    let backups: Vec<Backup> = found.iter().map(describe).collect();
    if args.json {
        output::json(&Listing { backups, unreachable: survey.failures.into_keys().collect() })?;
    } else if backups.is_empty() {
        output::line("no backups; `mooseng backup create` takes one");
    } else {
        let row = |backup: &Backup| {
            vec![
                backup.id.clone(),
                backup.created(),
                output::bytes(backup.length_bytes),
                backup.copies.join(", "),
            ]
        };
        output::table(&["ID", "CREATED", "SIZE", "COPIES"], &backups.iter().map(row).collect::<Vec<_>>());
    }
    if !args.json && args.from.is_empty() {
        note_schedule(target);
    }
    Ok(ExitCode::SUCCESS)
}

/// Says how old the newest backup is, and whether the scheduled ones succeed. Only a leader knows.
fn note_schedule(target: &Target) {
    let status = admin::masters(target).and_then(|masters| admin::quick_status(&masters));
    if let Some(summary) = status.ok().as_ref().and_then(overview::Backup::of) {
        output::note(&format!("newest backup: {}", summary.describe()));
    }
}
