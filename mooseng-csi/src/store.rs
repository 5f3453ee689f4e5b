//! The controller's side of the cluster. All its state is in the export, so any call can be repeated by another process.

mod names;
mod snapshots;
mod trees;
mod volumes;

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mooseng_admin::{Cluster, Credentials, Masters};
use mooseng_client::{FileSystem, filesystem};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::{CellId, FileKind, InodeId};
use parking_lot::Mutex;
use tonic::Status;

pub(crate) use self::volumes::{NewVolume, Source};
use crate::config::Config;
use crate::secret::{self, Certificate};
use crate::status::{During as _, unless};

/// The limit on each call of the client library, and on the wait for another call's attempt to connect.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The controller's session, which is opened on first use.
#[derive(Debug)]
pub(crate) struct Connection {
    config: Arc<Config>,
    fs: Mutex<Option<FileSystem>>,
}

/// The export, for the duration of one call.
#[derive(Debug)]
pub(crate) struct Store {
    /// The client session, which changes names and classes.
    fs: FileSystem,
    /// The administrative connection, which sets quotas, takes snapshots and runs jobs.
    masters: Masters,
}

fn unavailable(error: impl Into<anyhow::Error>) -> Status {
    Status::unavailable(format!("connect to the cluster: {:#}", error.into()))
}

impl Connection {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self { config, fs: Mutex::default() }
    }

    pub(crate) fn store(&self) -> Result<Store, Status> {
        let fs = self.file_system()?;
        let masters = self.masters().map_err(unavailable)?;
        let masters = match fs.metadata("/").map_err(unavailable)?.inode.cell() {
            CellId::ROOT => masters,
            cell => Cluster::fetch(&masters).map_err(unavailable)?.masters(cell),
        };
        Ok(Store { fs, masters })
    }

    /// Renews the certificates that are due. The session's own thread renews the client's.
    pub(crate) fn renew(&self) -> anyhow::Result<()> {
        self.masters()?.in_background().call_leader(&pb::ListCellsRequest { current: false })?;
        // This opens the session, and so starts that thread, if no call has done so yet.
        self.file_system()?;
        Ok(())
    }

    /// Sets whether `mooseng health` warns about the Secret. Without a session, the caller's next report counts.
    pub(crate) fn report_stale_secret(&self, is_stale: bool) {
        if let Some(slot) = self.fs.try_lock_for(TIMEOUT)
            && let Some(fs) = &*slot
        {
            fs.report_stale_secret(is_stale);
        }
    }

    /// Ends the session, so that its leases do not delay the next controller.
    pub(crate) fn close(&self) {
        if let Some(fs) = self.fs.try_lock().and_then(|mut guard| guard.take()) {
            // A failure is ignored: the process is ending, and the session then expires by itself.
            fs.with_timeout(Duration::from_secs(2)).close().ok();
        }
    }

    /// Reads the files for each call, and so follows a changed Secret.
    fn masters(&self) -> anyhow::Result<Masters> {
        let credentials =
            Credentials::certificate(&Certificate::Admin.working_copy(&self.config), Role::Admin, None)?;
        Ok(Masters::new(secret::masters(&self.config)?, credentials))
    }

    fn file_system(&self) -> Result<FileSystem, Status> {
        let mut slot =
            self.fs.try_lock_for(TIMEOUT).ok_or_else(|| Status::unavailable("no master answers"))?;
        let fs = slot.take().map_or_else(|| self.connect(), Ok).map_err(unavailable)?;
        Ok(slot.insert(fs).clone())
    }

    fn connect(&self) -> anyhow::Result<FileSystem> {
        let name = format!("{}:{}", mooseng_env::host::name(), self.config.state.display());
        // A `name_delay_ms` of 0 disables delegated operations, so each change is durable when its call returns.
        let keys =
            [("name", &name[..]), ("name_delay_ms", "0")].map(|(key, value)| (key.into(), value.into()));
        let file = secret::write_client_config(&self.config, "controller.toml")?;
        let fs = FileSystem::connect_as_instance(name, Some(&file), &keys)?;
        Ok(fs
            .with_credentials(filesystem::Credentials::new(0, 0).with_umask(0))
            .with_timeout(TIMEOUT)
            .no_follow())
    }
}

impl Store {
    /// Returns the inode of a directory.
    pub(crate) fn directory(&self, path: &str) -> Result<InodeId, Status> {
        self.find(path)?.ok_or_else(|| Status::not_found(format!("the directory {path:?} does not exist")))
    }

    fn find(&self, path: &str) -> Result<Option<InodeId>, Status> {
        let found = unless(&[ErrorKind::NotFound], self.fs.metadata(path))
            .during(format_args!("look up {path:?}"))?;
        Ok(found.filter(|metadata| metadata.is_dir()).map(|metadata| metadata.inode))
    }

    /// Creates a directory unless it exists.
    fn make_directory(&self, path: &str, mode: u16) -> Result<(), Status> {
        if self.find(path)?.is_none() {
            let made = self.fs.create_node(path, FileKind::Directory, mode, 0);
            unless(&[ErrorKind::AlreadyExists], made).during(format_args!("create {path}"))?;
        }
        Ok(())
    }

    /// Returns the bytes of a tree, as its quota counts them.
    fn used_bytes(&self, directory: InodeId) -> Result<u64, Status> {
        let usage = self.masters.call_leader(&pb::GetUsageRequest { inode: directory.raw() });
        Ok(usage.during("get the usage")?.allocated_bytes)
    }
}
