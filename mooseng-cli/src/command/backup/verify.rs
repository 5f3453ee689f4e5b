//! `mooseng backup verify`: reads a file, or every copy of a backup on the chunkservers.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::Args;
use mooseng_master::backup::nodes::Dialer;
use mooseng_protocol::backup::BackupKey;
use serde::Serialize;

use super::discovery::{found_in, select};
use super::encryption::DecryptArgs;
use super::source::{Source, Verified};
use super::{Backup, KeyArgs};
use crate::{Target, admin, output};

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Read this file, or with `-` standard input; needs no cluster [default: the newest backup on the chunkservers]
    pub(super) file: Option<PathBuf>,
    /// Read the chunkservers' backup with this id
    #[arg(long, conflicts_with = "file")]
    id: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    decryption: DecryptArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    backup: Backup,
    inodes: u64,
    signature_checked: bool,
}

pub(super) fn run(target: &Target, args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let key = args.key.load_if_there(target)?.map(|secret| BackupKey::new(secret.bytes()));
    let (verified, copies) = match args.file.clone().map(|file| Source::File(file, args.decryption.clone())) {
        Some(file) => (file.verify(&Dialer::new(Vec::new()), key.as_ref(), io::sink())?, vec![file]),
        None => verify_stored(target, args.id.as_deref(), key.as_ref())?,
    };
    let Verified { header, length_bytes, inodes } = verified;
    let backup = Backup::new(&header, length_bytes, copies.iter().map(Source::name).collect());
    if args.json {
        output::json(&Report { backup, inodes, signature_checked: key.is_some() })?;
        return Ok(ExitCode::SUCCESS);
    }
    output::line(&format!("{} is whole: {}", backup.describe(), backup.copies.join(", ")));
    output::line(&format!("cluster: {}, cells: {}, inodes: {inodes}", backup.cluster_id, backup.cells.len()));
    if key.is_none() {
        output::note("its signature was not checked: name the key with --cluster-key");
    }
    Ok(ExitCode::SUCCESS)
}

fn verify_stored(
    target: &Target,
    id: Option<&str>,
    key: Option<&BackupKey>,
) -> anyhow::Result<(Verified, Vec<Source>)> {
    let masters = admin::masters(target)?;
    let survey = admin::survey_backups(&masters)?;
    let id = select(found_in(&survey, None), id)?.header.id;
    // This includes the copies whose headers are damaged.
    let holders =
        survey.replies.into_iter().filter(|(_, reply)| reply.backups.iter().any(|backup| backup.id == id));
    let copies: Vec<Source> =
        holders.map(|(address, _)| Source::Server { address, id: id.clone() }).collect();
    // The error of a bad copy is printed, and the other copies are still checked.
    let verify = |copy: &Source| {
        copy.verify(&admin::BackupNodes(&masters), key, io::sink()).inspect_err(output::error).ok()
    };
    let mut whole: Vec<Verified> = copies.iter().filter_map(verify).collect();
    ensure!(
        whole.len() == copies.len(),
        "{} of the {} copies of backup {id} are whole: take another with `mooseng backup create`",
        whole.len(),
        copies.len()
    );
    Ok((whole.pop().context("the backup has no copy")?, copies))
}
