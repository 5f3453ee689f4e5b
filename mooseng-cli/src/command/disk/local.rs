//! `mooseng disk add`, `replace` and `retire`: change the disks of this machine's chunkserver, and its configuration.
//!
//! The configuration lists a disk before it gets a copy and until it has none, so an interruption hides no data.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_chunkserver::Config;
use mooseng_chunkserver::local::{self, Action, Reply, Request};
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::mounts::Mounts;
use mooseng_env::text;
use mooseng_protocol::principal::Role;
use serde::Serialize;

use super::{Disk, drain};
use crate::admin::Server;
use crate::exit::Exit;
use crate::machine::files::{self, Owner};
use crate::machine::{Machine, disks};
use crate::output;

#[derive(Debug, Args)]
struct HostArgs {
    /// Configuration file of the running chunkserver [default: /etc/mooseng/chunkserver.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Directory of the disk: empty, or a disk of this cluster that no running server uses
    dir: PathBuf,
    /// Use the directory even if it looks like a mount point without its disk
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    host: HostArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    #[command(flatten)]
    old: RetireArgs,
    /// Directory of the new disk [default: the same, for a failed disk that has been swapped]
    new: Option<PathBuf>,
    /// Use the new directory even if it looks like a mount point without its disk
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RetireArgs {
    /// Directory of the old disk
    dir: PathBuf,
    /// Do not drain the old disk; copies that exist nowhere else are lost unless it returns
    #[arg(long)]
    abandon: bool,
    #[command(flatten)]
    host: HostArgs,
}

#[derive(Serialize)]
struct Changed {
    added: Option<Disk>,
    retired: Option<String>,
}

pub(super) fn add(args: &AddArgs) -> anyhow::Result<ExitCode> {
    let added = Host::open(&args.host)?.add(&directory(&args.dir)?, args.force)?;
    print(&args.host, &Changed { added: Some(added), retired: None })
}

pub(super) fn retire(args: &RetireArgs) -> anyhow::Result<ExitCode> {
    let (host, old) = (Host::open(&args.host)?, directory(&args.dir)?);
    host.check_known(&old)?;
    host.retire(&old, args.abandon)?;
    print(&args.host, &Changed { added: None, retired: Some(old) })
}

pub(super) fn replace(args: &ReplaceArgs) -> anyhow::Result<ExitCode> {
    let (host, old) = (Host::open(&args.old.host)?, directory(&args.old.dir)?);
    let new = directory(args.new.as_ref().unwrap_or(&args.old.dir))?;
    host.check_known(&old)?;
    let is_in_use = host.find(&old)?.is_some_and(|disk| disk.is_in_service());
    if new == old && is_in_use && local::owner_of(&[(&old).into()])?.is_some() {
        bail!(
            "{old} is in service: name the new disk's directory too, or run `mooseng disk retire`, swap the disk and run `mooseng disk add`"
        );
    }
    let added = host.add(&new, args.force)?;
    let retired = (new != old).then(|| host.retire(&old, args.old.abandon).map(|()| old)).transpose()?;
    print(&args.old.host, &Changed { added: host.find(&new)?.or(Some(added)), retired })
}

/// Returns the absolute path, without a trailing slash or `..`.
fn directory(typed: &Path) -> anyhow::Result<String> {
    let climbs = typed.iter().any(|part| part == "..");
    let path = if climbs { typed.canonicalize() } else { std::path::absolute(typed) };
    let path: PathBuf = path.with_context(|| output::path(typed))?.components().collect();
    path.to_str()
        .map(str::to_owned)
        .with_context(|| format!("{} is not UTF-8: rename it", output::path(typed)))
}

fn print(args: &HostArgs, changed: &Changed) -> anyhow::Result<ExitCode> {
    if args.json {
        return output::json(changed).map(|()| ExitCode::SUCCESS);
    }
    if let Some(Disk { disk, name, copies, free_bytes, .. }) = &changed.added {
        output::line(&format!("{name} uses {disk}: {copies} copies, {} free", output::bytes(*free_bytes)));
    }
    changed.retired.iter().for_each(|disk| output::line(&format!("{disk} is retired and can be unmounted")));
    Ok(ExitCode::SUCCESS)
}

/// The chunkserver of this machine.
struct Host {
    config: PathBuf,
    data: PathBuf,
}

impl Host {
    fn open(args: &HostArgs) -> anyhow::Result<Self> {
        let config = args.config.clone().unwrap_or_else(|| Machine::this().config(Role::Chunkserver));
        let config = config.canonicalize().map_err(|error| {
            let shown = output::path(&config);
            Exit::Usage.error(anyhow!("{shown}: {error}: run this on the disk's machine, or give --config"))
        })?;
        let data = Config::read(&config).map_err(|error| Exit::Usage.error(error.into()))?.data;
        Ok(Self { config, data })
    }

    fn call(&self, action: Action, request: &Request) -> anyhow::Result<Reply> {
        let reply = local::call(&self.data, &Request { action: action.into(), ..request.clone() }).map_err(
            |error| {
                let remedy = match error.kind() {
                    ErrorKind::WouldBlock => return anyhow!("the chunkserver does not answer: check that neither it nor a disk hangs, and repeat this command"),
                    ErrorKind::PermissionDenied => "run this command as root",
                    _ => "start it, or restart it if it runs an earlier release, and repeat this command",
                };
                anyhow!("cannot reach the chunkserver of {}: {error}: {remedy}", output::path(&self.data))
            },
        )?;
        match reply.refusal {
            Some(refusal) => bail!(refusal),
            None => Ok(reply),
        }
    }

    fn find(&self, dir: &str) -> anyhow::Result<Option<Disk>> {
        let Reply { server, name, disks, .. } = self.call(Action::List, &Request::default())?;
        let found = disks.into_iter().find(|disk| Path::new(&disk.path) == Path::new(dir));
        Ok(found.map(|status| Disk::new(&Server { id: server, name, ..Server::default() }, status, &[])))
    }

    fn check_known(&self, dir: &str) -> anyhow::Result<()> {
        let disks = Config::read(&self.config)?.disks;
        let is_known = self.find(dir)?.is_some() || disks.contains(&dir.into());
        let all: Vec<_> = disks.iter().map(|disk| output::path(disk)).collect();
        ensure!(is_known, "this chunkserver has no disk {dir}; its disks: {}", all.join(", "));
        Ok(())
    }

    fn add(&self, dir: &str, force: bool) -> anyhow::Result<Disk> {
        let path = Path::new(dir);
        let found = path.metadata().map_err(|error| anyhow!("{dir}: {error}: mount the disk there first"))?;
        ensure!(found.is_dir(), "{dir} is not a directory: mount the disk, and give its mount point");
        ensure!(
            !Mounts::read().is_mooseng(path),
            "{dir} is in a mount of MooseNG: give the directory of a local disk"
        );
        let seen_as = vec![found.dev(), found.ino()];
        let request = Request { disk: dir.into(), force, seen_as, ..Request::default() };
        let uuid = self.call(Action::Check, &request)?.uuid;
        let is_foreign = local::owner_of(&[dir.into()])?.is_some_and(|(_, server)| uuid != server.bytes());
        if is_foreign {
            local::check_adoptable(&self.data, path)?;
            output::note(&format!("{dir} has belonged to another server; adopting it with its copies"));
        }
        // Fail now if the configuration cannot be changed.
        self.edited(dir, true)?;
        let user = self.data.metadata().map(|data| Owner { uid: data.uid(), gid: data.gid() })?;
        disks::hand_over(path, rustix::process::geteuid().is_root().then_some(user))?;
        let is_new = self.set_listed(dir, true)?;
        let added = self.call(Action::Add, &request);
        let disk = self.find(dir)?;
        if is_new && disk.is_none() {
            self.set_listed(dir, false)?;
        }
        added.and_then(|_| disk.with_context(|| format!("{dir} was retired meanwhile")))
    }

    fn retire(&self, dir: &str, abandon: bool) -> anyhow::Result<()> {
        // Fail before the drain if the configuration cannot be changed.
        self.edited(dir, false)?;
        let request = Request { disk: dir.into(), force: abandon, ..Request::default() };
        if let Some(disk) = self.find(dir)? {
            if disk.is_in_service() && !abandon {
                self.call(Action::Drain, &request)?;
                drain::wait(|| self.find(dir)?.with_context(|| format!("{dir} was retired meanwhile")))?;
            } else if disk.state != "removed" {
                output::note(&format!(
                    "{dir} is not drained: keep it until `mooseng status` shows no missing chunks"
                ));
            }
            self.call(Action::Retire, &request)?;
        }
        self.set_listed(dir, false).map(drop)
    }

    /// Adds a directory to the configuration, or removes it. Returns whether the file has changed.
    fn set_listed(&self, dir: &str, is_listed: bool) -> anyhow::Result<bool> {
        // Several disks may be replaced at once.
        let lock = File::open(self.config.parent().unwrap_or(&self.config))?;
        lock.lock()?;
        let Some(text) = self.edited(dir, is_listed)? else { return Ok(false) };
        files::replace(&self.config, &text).map(|()| true)
    }

    fn edited(&self, dir: &str, is_listed: bool) -> anyhow::Result<Option<String>> {
        let edit = || disks::with_disk(&text::read(&self.config, FILE_BYTES_MAX)?, Path::new(dir), is_listed);
        edit().with_context(|| format!("change {}", output::path(&self.config)))
    }
}
