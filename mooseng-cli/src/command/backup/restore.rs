//! `mooseng backup restore`: finds and verifies a backup, makes it the state of one master, and starts that.

use std::fs::File;
use std::io::{self, Seek as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_env::secret::Secret;
use mooseng_master::backup::archive::Archive;
use mooseng_master::config::Config;
use mooseng_master::recover;
use mooseng_protocol::backup::BackupKey;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::format_version::SUPPORTED;
use serde::Serialize;

use super::discovery::{Discovery, select};
use super::encryption::DecryptArgs;
use super::master::{self, NewMasterArgs, address_of};
use super::source::{Metered, Source, SpoolError};
use super::{Backup, KeyArgs};
use crate::admin::Cells;
use crate::command::cluster::restore_report::{self, Summary};
use crate::command::node::usage;
use crate::exit::Exit;
use crate::machine::Machine;
use crate::machine::service::Service;
use crate::machine::setup::Setup;
use crate::{Target, output};

/// How long the report waits for the chunkservers.
const REPORT_WAIT: Duration = Duration::from_secs(120);
/// The recoveries since the backup that a restore allows for, if a chunkserver does not state its epoch.
const EPOCHS_UNSEEN: u64 = 16;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Restore this file, or with `-` standard input [default: the newest backup on the chunkservers]
    file: Option<PathBuf>,
    /// Start the search from these chunkservers or paths of their disks [default: this machine's disks]
    #[arg(long, value_name = "HOST|PATH", value_delimiter = ',')]
    from: Vec<String>,
    /// Restore the chunkservers' backup with this id
    #[arg(long, conflicts_with = "file")]
    id: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    decryption: DecryptArgs,
    /// Accept a file that was signed with another cluster key, because that key is lost
    #[arg(long, requires = "file")]
    ignore_signature: bool,
    /// Only fill the data directory of the master with this configuration, and do not start it
    #[arg(long, value_name = "MASTER.toml")]
    config: Option<PathBuf>,
    #[command(flatten)]
    new_master: NewMasterArgs,
    /// Move the master's metadata aside, if it has any
    #[arg(long)]
    replace: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Restored {
    backup: Backup,
    master: String,
    /// Where the master's earlier state went.
    replaced: Option<String>,
    report: Option<Summary>,
    /// The operator's remaining steps.
    next: Vec<String>,
}

/// A backup that has passed all checks.
struct Prepared {
    /// A private copy, which cannot change any more.
    spool: File,
    header: pb::BackupHeader,
    backup: Backup,
    /// The highest epoch that the lost masters may have reached. It is 0 until `prepare` has asked the chunkservers.
    epoch_seen: u64,
    /// An interrupted run has already made it the state of the master, which may be running.
    is_unpacked: bool,
}

pub(super) fn run(target: &Target, args: &RestoreArgs) -> anyhow::Result<ExitCode> {
    if target.data.is_some() && args.config.is_none() {
        return Err(usage("in a cluster of `mooseng up`, name one master's configuration with --config"));
    }
    let machine = Machine::this();
    let path =
        args.config.clone().or_else(|| Some(machine.config(Role::Master)).filter(|path| path.exists()));
    let config =
        path.as_deref().map(Config::load).transpose().map_err(|error| Exit::Usage.error(error.into()))?;
    if let Some(path) = &path {
        args.new_master.check_further_addresses(path)?;
    }
    let secret = match &config {
        Some(config) if args.key.cluster_key.is_none() => config.secret.clone(),
        _ => args.key.load(target)?,
    };
    let prepared = prepare(args, &machine, config.as_ref(), &secret).context("nothing was changed")?;
    let Prepared { spool, header, backup, epoch_seen, is_unpacked } = prepared;

    // With `--config`, there is no `setup`: only the data directory is filled, and the machine's services stay
    // untouched.
    let setup = args.config.is_none().then(|| Setup::open(machine.clone(), "restore")).transpose()?;
    let config = match (config, &setup) {
        (None, Some(setup)) => args.new_master.set_up(setup, &secret, &backup.cluster_id, &header)?,
        (config, _) => config.context("the master has no configuration")?,
    };
    let mut replaced = None;
    if is_unpacked {
        output::note("continuing the unfinished restore of this backup; --replace begins it again");
    } else {
        if setup.is_some() {
            Service::stop(&machine, Role::Master.name())?;
        }
        // If a forced recovery can be planned, the master still has usable metadata.
        ensure!(
            args.replace || recover::plan(&config).is_err(),
            "{} holds intact metadata, which may be newer than the backup: see `mooseng cluster recover --help`, or use --replace",
            output::path(&config.data)
        );
        let input = Metered::new(spool, io::sink(), "restoring", Some(backup.length_bytes));
        replaced = recover::restore(&config, Archive::open(input, None)?, epoch_seen)?;
    }
    let master = address_of(&config);
    let replaced = replaced.map(|dir| output::json_path(&dir));
    let next = steps_before_report(args, &header, &master);
    let mut restored = Restored { backup, master, replaced, report: None, next };
    if !args.json {
        restored.print();
    }
    if let Some(setup) = &setup {
        restored
            .serve(target, args, setup, &config)
            .context("the backup is unpacked, but the restore is unfinished; repeat the command")?;
    }
    recover::finish_restore(&config)?;
    restored.add_last_steps();
    if args.json {
        output::json(&restored)?;
    } else {
        for step in &restored.next {
            output::line(&format!("next: {step}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns what the operator must do before chunkservers can connect. Until then, all files would count as missing.
fn steps_before_report(args: &RestoreArgs, header: &pb::BackupHeader, master: &str) -> Vec<String> {
    let is_new = header.masters.iter().all(|peer| peer.address != master);
    let steps = [
        args.config.is_some().then(|| "start the master".into()),
        args.ignore_signature
            .then(|| "replace the CA: see \"Changing the cluster key\" in security.md".into()),
        is_new.then(|| {
            format!("run `mooseng host set-masters {master}` on every host, because the address is new")
        }),
    ];
    steps.into_iter().flatten().collect()
}

impl Restored {
    fn print(&self) {
        let Self { backup, replaced, .. } = self;
        output::line(&format!("restored {} from {}", backup.describe(), backup.copies.join(", ")));
        if let Some(dir) = replaced {
            output::line(&format!("the master's earlier state is in {dir}"));
        }
    }

    /// Runs [`Self::start`], and repeats it with a new certificate if the master refuses this machine's admin key. That
    /// can begin at any moment, because a chunkserver may bring a security policy that has revoked the key since the
    /// backup.
    fn serve(
        &mut self,
        target: &Target,
        args: &RestoreArgs,
        setup: &Setup,
        config: &Config,
    ) -> anyhow::Result<()> {
        let started = self.start(target, args, setup, config);
        if !master::is_locked_out(target, config) {
            return started;
        }
        let name = master::certify_administrator(&setup.machine, config)?;
        self.start(target, args, setup, config)?;
        self.next.push(format!("keep the new certificate, or end with `mooseng cert revoke {name}`"));
        Ok(())
    }

    /// Starts the master, and reports the files that differ from the backup if the chunkservers can connect.
    fn start(
        &mut self,
        target: &Target,
        args: &RestoreArgs,
        setup: &Setup,
        config: &Config,
    ) -> anyhow::Result<()> {
        let masters = master::start(target, &setup.machine, config)?;
        if !args.ignore_signature {
            master::certify(setup, &masters)?;
        }
        // So far, `next` has only the steps that the operator must take before chunkservers can connect.
        if self.next.is_empty() {
            let report = if args.json { restore_report::summary } else { restore_report::print_summary };
            self.report = Some(report(&Cells::of(&masters)?, REPORT_WAIT)?);
        }
        Ok(())
    }

    fn add_last_steps(&mut self) {
        let steps = [
            self.report.is_none().then_some("run `mooseng cluster restore-report`"),
            Some("check your files, run `mooseng cluster confirm-restore`, and add further masters"),
            (self.backup.cells.len() > 1).then_some(
                "give each cell its voters again, with `mooseng --cell NUMBER cluster add-master NAME`",
            ),
        ];
        self.next.extend(steps.into_iter().flatten().map(str::to_owned));
    }
}

/// Finds and checks the backup, and changes nothing.
fn prepare(
    args: &RestoreArgs,
    machine: &Machine,
    config: Option<&Config>,
    secret: &Secret,
) -> anyhow::Result<Prepared> {
    if let Some(config) = config {
        args.new_master.check_against(config)?;
        ensure!(config.secret.bytes() == secret.bytes(), "--cluster-key differs from the master's key_file");
    }
    let key = (!args.ignore_signature).then(|| BackupKey::new(secret.bytes()));
    let places =
        if args.from.is_empty() && args.config.is_none() { local_disks(machine)? } else { args.from.clone() };
    let mut discovery = Discovery::new(secret);
    discovery.search(&places)?;
    let copies = match &args.file {
        Some(file) => vec![Source::File(file.clone(), args.decryption.clone())],
        None if places.is_empty() => {
            return Err(usage("name a backup's file, or any chunkserver with --from"));
        }
        None => select(discovery.found(key.as_ref()), args.id.as_deref())?.copies,
    };
    let data = match config {
        Some(config) => config.data.clone(),
        None => machine.data(Role::Master),
    };
    let mut prepared = fetch(&copies, &discovery, key.as_ref(), &data).map_err(|error| match args.file {
        None if !error.is::<SpoolError>() => {
            anyhow::anyhow!("{error:#}; --id selects another of `mooseng backup list --from HOST`")
        }
        _ => error,
    })?;
    let Prepared { header, backup, .. } = &prepared;
    let cluster = &backup.cluster_id;
    let version = header.format_version;
    ensure!(
        version <= SUPPORTED.highest().raw().into(),
        "the backup has format version {version}: use a later release"
    );
    ensure!(
        config.is_none_or(|config| config.cluster.to_string() == *cluster),
        "the backup is of another cluster, {cluster}"
    );

    if !args.replace && config.and_then(recover::unfinished_restore).is_some_and(|id| id == header.id) {
        return Ok(Prepared { is_unpacked: true, ..prepared });
    }
    discovery.ask(header.servers.clone());
    let peers = config.iter().flat_map(|config| &config.peers).map(|peer| &peer.address);
    let masters: Vec<String> =
        header.masters.iter().map(|master| &master.address).chain(peers).cloned().collect();
    discovery.ensure_masters_are_lost(&masters)?;
    // Each forced recovery since the backup has raised the epoch, and a chunkserver that does not reply may know of
    // some.
    let seen = discovery.survey.replies.values().map(|reply| reply.epoch).fold(header.epoch, u64::max);
    prepared.epoch_seen =
        seen.saturating_add(if discovery.survey.failures.is_empty() { 0 } else { EPOCHS_UNSEEN });
    Ok(prepared)
}

/// Copies the first of `copies` that passes verification into an unnamed file on the disk of `data`.
fn fetch(
    copies: &[Source],
    discovery: &Discovery,
    key: Option<&BackupKey>,
    data: &Path,
) -> anyhow::Result<Prepared> {
    let dir = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    for (at, copy) in copies.iter().enumerate() {
        let mut spool = tempfile::tempfile_in(dir)
            .map_err(SpoolError)
            .with_context(|| format!("write to {}, which may need root", output::path(dir)))?;
        match copy.verify(&discovery.nodes, key, &mut spool) {
            Ok(verified) => {
                spool.rewind()?;
                let backup = Backup::new(&verified.header, verified.length_bytes, vec![copy.name()]);
                return Ok(Prepared {
                    spool,
                    header: verified.header,
                    backup,
                    epoch_seen: 0,
                    is_unpacked: false,
                });
            }
            Err(error) if error.is::<SpoolError>() => {
                return Err(error.context(format!(
                    "{} needs room for the backup and the unpacked metadata",
                    output::path(dir)
                )));
            }
            Err(error) if at + 1 < copies.len() => output::note(&format!("{error:#}; trying another copy")),
            Err(error) => return Err(error),
        }
    }
    bail!("the backup has no copy")
}

fn local_disks(machine: &Machine) -> anyhow::Result<Vec<String>> {
    let config = machine.configured(Role::Chunkserver)?.unwrap_or_default();
    let further = config.further_servers.into_iter().flat_map(|server| server.disks);
    Ok(config.disks.into_iter().chain(further).map(|disk| disk.to_string_lossy().into_owned()).collect())
}
