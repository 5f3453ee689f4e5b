//! [`FileSystem`]: the file system for programs, in the style of [`std::fs`] (docs/library.md).
//!
//! This module does what the kernel does for a mount: it resolves paths, and owns handles and their positions.

mod attrs;
mod changes;
mod connection;
mod credentials;
mod dir;
mod error;
mod file;
mod gateway;
mod handle;
mod limits;
mod locks;
mod metadata;
mod names;
mod open;
mod pacing;
mod process;
mod stream;
mod target;
mod walk;
mod whole;
mod xattrs;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::runtime::master::gateway::{ChangedNames, NameCursor};
use mooseng_types::FsError;
pub use mooseng_types::lock::LockMode;
pub use mooseng_types::{Acl, AclKind, FileKind, InodeFlags};

use self::connection::{Connection, Owner};
pub use self::credentials::Credentials;
pub use self::dir::{Entry, ReadDir};
pub use self::file::File;
pub use self::limits::Cancellation;
use self::limits::Limits;
pub use self::metadata::Metadata;
pub use self::open::OpenOptions;
pub use self::target::Target;
use self::walk::Subtree;
use crate::common::config::{ClientOptions, discovery};
pub use crate::common::types::{FsStats, RenameMode, XattrMode};
pub use crate::library::posix::Allocation;
use crate::library::posix::{Ids, Scope, require};
use crate::runtime::hazards::Hazard;
use crate::runtime::throttle::Payer;

/// A connection to a file system, and the caller's view of it: credentials, a root directory and time limits.
///
/// Clones are cheap and share the connection, as do the views that the `with_` methods return. All methods are
/// thread-safe, and wait out an outage unless the view has a limit. Relative paths begin at the root.
///
/// ```no_run
/// # fn main() -> std::io::Result<()> {
/// let fs = mooseng_client::FileSystem::connect_default()?;
/// fs.write("/hello.txt", "hello")?;
/// assert_eq!(fs.read("/hello.txt")?, b"hello");
/// fs.close()
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct FileSystem {
    connection: Arc<Connection>,
    /// Dropping the last owner closes the connection. It is `None` in the views that worker threads use.
    _owner: Option<Arc<Owner>>,
    credentials: Credentials,
    subtree: Option<Subtree>,
    limits: Limits,
    payer: Payer,
    /// Whether a symbolic link at the end of a path is followed.
    follows: bool,
}

impl FileSystem {
    /// Connects with a mount's configuration file. The view has the credentials of this process.
    pub fn connect(config: impl AsRef<Path>) -> io::Result<Self> {
        Self::connect_with(ClientOptions::load(Some(config.as_ref()), &[]).map_err(error::of_config)?)
    }

    /// Connects with the configuration and the credential files that `mooseng mount` would use.
    pub fn connect_default() -> io::Result<Self> {
        Self::connect_overriding(None, &[])
    }

    /// Connects with a configuration file, or the default one, and other values for some of its keys.
    pub fn connect_overriding(config: Option<&Path>, overrides: &[(String, String)]) -> io::Result<Self> {
        Self::connect_as_instance(String::new(), config, overrides)
    }

    /// Like [`FileSystem::connect_overriding`], and ends the session of a dead process that had the same `instance`.
    #[doc(hidden)]
    pub fn connect_as_instance(
        instance: String,
        config: Option<&Path>,
        overrides: &[(String, String)],
    ) -> io::Result<Self> {
        let config = config.map(Path::to_owned).or_else(discovery::default_config);
        let mut options = ClientOptions::load(config.as_deref(), overrides).map_err(error::of_config)?;
        discovery::prefer_users_credentials(&mut options, overrides);
        options.config.instance = instance;
        Self::connect_with(options)
    }

    /// Connects with these settings. Fails if no leader answers within about 10 s.
    pub fn connect_with(options: ClientOptions) -> io::Result<Self> {
        let credentials = Credentials::of_process()?;
        let connection = Connection::open(options)?;
        Ok(Self {
            _owner: Some(Arc::new(Owner(Arc::clone(&connection)))),
            connection,
            credentials,
            subtree: None,
            limits: Limits::default(),
            payer: Payer::Client,
            follows: true,
        })
    }

    /// Sets whether `mooseng health` reports that this client, a CSI controller, cannot renew its Secret.
    #[doc(hidden)]
    pub fn report_stale_secret(&self, is_stale: bool) {
        let hazards: &[Hazard] = if is_stale { &[Hazard::StaleSecret] } else { &[] };
        self.connection.namespace.resources().identity.hazards.set(hazards);
    }

    /// Returns a view that acts as another user.
    #[must_use]
    pub fn with_credentials(&self, credentials: Credentials) -> Self {
        Self { credentials, ..self.clone() }
    }

    /// Returns a view in which each call fails with [`io::ErrorKind::TimedOut`] after this time.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { limits: Limits { timeout: Some(timeout), ..self.limits.clone() }, ..self.clone() }
    }

    /// Returns a view whose calls fail with [`io::ErrorKind::TimedOut`] from this moment on.
    #[must_use]
    pub fn with_deadline(&self, deadline: Instant) -> Self {
        Self { limits: Limits { deadline: Some(deadline), ..self.limits.clone() }, ..self.clone() }
    }

    /// Returns a view whose calls fail with `ECANCELED` after [`Cancellation::cancel`].
    #[must_use]
    pub fn with_cancellation(&self, cancellation: &Cancellation) -> Self {
        Self {
            limits: Limits { cancellation: Some(cancellation.clone()), ..self.limits.clone() },
            ..self.clone()
        }
    }

    /// Returns a view whose root is this directory. As after `chroot(2)`, no `..` or symbolic link leads out of it.
    pub fn with_root(&self, path: impl AsRef<Path>) -> io::Result<Self> {
        let subtree = self.query("with_root", path.into(), |fs, _, directory| {
            require(directory.kind == FileKind::Directory, FsError::NotDirectory)?;
            Ok(Subtree::new(directory.inode, &fs.connection.namespace))
        })?;
        Ok(Self { subtree: Some(subtree), ..self.clone() })
    }

    /// Returns a view that does not follow a symbolic link at the end of a path, like `lchown(2)` and `O_NOFOLLOW`.
    #[must_use]
    pub fn no_follow(&self) -> Self {
        Self { follows: false, ..self.clone() }
    }

    /// Returns the capacity and the usage of the cell that holds an object.
    pub fn stats(&self, target: impl Into<Target>) -> io::Result<FsStats> {
        self.query("stats", target.into(), |_, cell, attr| Ok(cell.client.quotas.stat_fs(attr.inode)?.0))
    }

    /// Makes all changes of this connection durable, like `syncfs(2)`. Reports the errors that no caller has received.
    pub fn sync_all(&self) -> io::Result<()> {
        self.connection.deliver(Scope::Mount, self.run_unpaced("sync_all", |fs| Ok(fs.connection.sync()))?)
    }

    /// Like [`FileSystem::sync_all`], and then ends the connection for all its views and files. Dropping the last of
    /// them does the same, but has no time limit and can only log an error.
    pub fn close(self) -> io::Result<()> {
        self.connection.begin_closing();
        self.finish("close", |fs| Ok(fs.connection.close()?))
    }

    /// Returns the caller's ids, after the squash of the export.
    fn ids(&self) -> Ids<'_> {
        let ids = self.credentials.ids();
        self.connection.namespace.export().map_or(ids, |export| ids.squashed(&export, false))
    }
}
