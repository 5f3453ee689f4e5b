//! `mooseng disk add`, `replace` and `retire`: change the disks of this machine's chunkserver, and its configuration.
//!
//! The configuration lists a disk before it gets a copy and until it has none, so an interruption hides no data.

mod choice;
mod further;

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_chunkserver::local::{self, Action, HostConfig, Reply, Request, ServerConfig};
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::mounts::Mounts;
use mooseng_env::text;
use mooseng_protocol::principal::Role;
use serde::Serialize;

use super::{Disk, drain};
use crate::admin::Server;
use crate::command::node::disks::{LabelledDisk, suggest};
use crate::exit::Exit;
use crate::machine::files::{self, Owner};
use crate::machine::{Machine, disk_list, disks};
use crate::output;
use mooseng_env::machine::Medium;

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
    /// Directory of the disk: empty, or a disk of this cluster that no running server uses. Labels may precede it, as in ssd=/mnt/disk1
    dir: PathBuf,
    /// Labels of the disk, such as ssd or hdd; the first disk with new ones restarts the chunkserver [default: those of the other disks]
    #[arg(long, alias = "labels", value_name = "LABEL")]
    label: Vec<String>,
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
    let LabelledDisk { labels, path } = LabelledDisk::parse(&args.dir, &args.label)?;
    let first = LocalServer::open(&args.host)?;
    let dir = directory(&path)?;
    let path = PathBuf::from(&dir);
    let host = HostConfig::read(&first.config)?;
    let (server, labels) = match choice::server_for(&host, &path, &labels, Medium::of(&path))? {
        Some(existing) => (first.sibling(existing), &existing.config.labels),
        None => (first.configure_further(&dir, &labels, args.force)?, &labels),
    };
    if server.port_offset > 0 {
        first.start_further(&server)?;
    }
    let added = server.add(&dir, args.force)?;
    suggest(labels, &[path]);
    print(&args.host, &Changed { added: Some(added), retired: None })
}

pub(super) fn retire(args: &RetireArgs) -> anyhow::Result<ExitCode> {
    let first = LocalServer::open(&args.host)?;
    let old = directory(&args.dir)?;
    let server = first.owner_of(&old)?;
    server.retire(&old, args.abandon)?;
    let host = HostConfig::read(&first.config)?;
    // A further server leaves the configuration with its last disk, but runs until the process restarts.
    if host.servers().iter().all(|other| other.port_offset != server.port_offset) {
        let name = server.call(Action::List, &Request::default())?.name;
        output::note(&format!(
            "{name} has no disk left, and ends with a restart of the chunkserver: add a disk with its labels again, or run `mooseng server remove {name}` on a master"
        ));
        first.restart()?;
    }
    print(&args.host, &Changed { added: None, retired: Some(old) })
}

pub(super) fn replace(args: &ReplaceArgs) -> anyhow::Result<ExitCode> {
    let first = LocalServer::open(&args.old.host)?;
    let old = directory(&args.old.dir)?;
    let new = directory(args.new.as_ref().unwrap_or(&args.old.dir))?;
    let server = first.owner_of(&old)?;
    let is_in_use = server.find(&old)?.is_some_and(|disk| disk.is_in_service());
    // A directory that still has a server's mark holds the old disk, so the disk has not been swapped.
    if new == old && is_in_use && local::owner_of(&[(&old).into()])?.is_some() {
        bail!(
            "{old} is in service: name the new disk's directory too, or run `mooseng disk retire {old}`, swap the disk and run `mooseng disk add {old}`"
        );
    }
    let added = server.add(&new, args.force)?;
    let mut retired = None;
    if new != old {
        server.retire(&old, args.old.abandon)?;
        retired = Some(old);
    }
    print(&args.old.host, &Changed { added: server.find(&new)?.or(Some(added)), retired })
}

/// Returns the request that checks or adds a directory.
fn request_to_add(dir: &str, force: bool) -> anyhow::Result<Request> {
    let path = Path::new(dir);
    let found = path.metadata().map_err(|error| anyhow!("{dir}: {error}: mount the disk there first"))?;
    ensure!(found.is_dir(), "{dir} is not a directory: mount the disk, and give its mount point");
    ensure!(
        !Mounts::read().is_mooseng(path),
        "{dir} is in a mount of MooseNG: give the directory of a local disk"
    );
    let seen_as = vec![found.dev(), found.ino()];
    Ok(Request { disk: dir.into(), force, seen_as, ..Request::default() })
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
    if let Some(disk) = &changed.retired {
        output::line(&format!("{disk} is retired and can be unmounted"));
    }
    Ok(ExitCode::SUCCESS)
}

/// One of the servers in this machine's chunkserver process. Disks with different labels belong to different servers:
/// the *first* one, and *further* ones at higher ports.
struct LocalServer {
    config: PathBuf,
    /// 0 for the first server.
    port_offset: u16,
    data: PathBuf,
}

impl LocalServer {
    /// Returns the first server.
    fn open(args: &HostArgs) -> anyhow::Result<Self> {
        let config = args.config.clone().unwrap_or_else(|| Machine::this().config(Role::Chunkserver));
        let config = config.canonicalize().map_err(|error| {
            let shown = output::path(&config);
            Exit::Usage.error(anyhow!("{shown}: {error}: run this on the disk's machine, or give --config"))
        })?;
        let data =
            HostConfig::read(&config).map_err(|error| Exit::Usage.error(error.into()))?.first().data.clone();
        Ok(Self { config, port_offset: 0, data })
    }

    /// Returns a server of the same host.
    fn sibling(&self, server: &ServerConfig) -> Self {
        Self {
            config: self.config.clone(),
            port_offset: server.port_offset,
            data: server.config.data.clone(),
        }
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

    /// Returns the server of this host that has a disk.
    fn owner_of(&self, dir: &str) -> anyhow::Result<Self> {
        let host = HostConfig::read(&self.config)?;
        if let Some(listing) = choice::listing(&host, Path::new(dir)) {
            return Ok(self.sibling(listing));
        }
        // The configuration may have been edited while the disk was in use.
        for server in host.servers() {
            let server = self.sibling(server);
            if server.find(dir)?.is_some() {
                return Ok(server);
            }
        }
        let disks = host.servers().iter().flat_map(|server| &server.config.disks);
        let all: Vec<_> = disks.map(|disk| output::path(disk)).collect();
        bail!("this chunkserver has no disk {dir}; its disks: {}", all.join(", "))
    }

    /// Gives a disk to the user as which the server runs.
    fn hand_over(&self, disk: &Path) -> anyhow::Result<()> {
        let user = self.data.metadata().map(|data| Owner { uid: data.uid(), gid: data.gid() })?;
        disks::hand_over(disk, rustix::process::geteuid().is_root().then_some(user))
    }

    fn add(&self, dir: &str, force: bool) -> anyhow::Result<Disk> {
        let path = Path::new(dir);
        let request = request_to_add(dir, force)?;
        // The reply has this server's id. A disk that is marked with another id has belonged to another server.
        let uuid = self.call(Action::Check, &request)?.uuid;
        let is_foreign = local::owner_of(&[dir.into()])?.is_some_and(|(_, server)| uuid != server.bytes());
        if is_foreign {
            local::check_adoptable(&self.data, path)?;
            output::note(&format!("{dir} has belonged to another server; adopting it with its copies"));
        }
        // Fail now if the configuration cannot be changed.
        self.check_listable(dir, true)?;
        self.hand_over(path)?;
        // The disk is listed before the server uses it. If the server does not take it, the new entry is removed again.
        let is_new = self.set_listed(dir, true)?;
        let added = self.call(Action::Add, &request);
        let disk = self.find(dir)?;
        if is_new && disk.is_none() {
            self.set_listed(dir, false)?;
        }
        added?;
        disk.with_context(|| format!("{dir} was retired meanwhile"))
    }

    fn retire(&self, dir: &str, abandon: bool) -> anyhow::Result<()> {
        // Fail before the drain if the configuration cannot be changed.
        self.check_listable(dir, false)?;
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
        self.change_config(|text| disk_list::with_disk(text, self.port_offset, Path::new(dir), is_listed))
    }

    /// Fails if [`Self::set_listed`] would, and changes nothing.
    fn check_listable(&self, dir: &str, is_listed: bool) -> anyhow::Result<()> {
        let check = |text: &str| {
            disk_list::with_disk(text, self.port_offset, Path::new(dir), is_listed).map(|_| None)
        };
        self.change_config(check).map(drop)
    }

    /// Replaces the configuration by the text that `edit` returns, if any. Returns whether it did.
    fn change_config(
        &self,
        edit: impl FnOnce(&str) -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<bool> {
        // Commands for several disks may run at once. The lock keeps one from overwriting another's edit.
        let lock = File::open(self.config.parent().unwrap_or(&self.config))?;
        lock.lock()?;
        let edited =
            text::read(&self.config, FILE_BYTES_MAX).map_err(Into::into).and_then(|text| edit(&text));
        let Some(text) = edited.with_context(|| format!("change {}", output::path(&self.config)))? else {
            return Ok(false);
        };
        files::replace(&self.config, &text).map(|()| true)
    }
}
