//! The administration client of MooseNG.
//!
//! [`Masters`] sends any request of the schema to a cell's leader, and returns the reply of its type. [`Cluster`] finds
//! the cell of a path or an inode, and has the operations that take several calls. All calls block.
//!
//! ```no_run
//! use mooseng_admin::{Cluster, Credentials, Masters};
//! use mooseng_protocol::pb;
//! use mooseng_protocol::principal::Role;
//!
//! let credentials = Credentials::certificate("/etc/mooseng/admin.pem".as_ref(), Role::Admin, None)?;
//! let cluster = Cluster::fetch(&Masters::new(vec!["m1:9421".into()], credentials))?;
//!
//! let mut limits = pb::SetQuotaRequest::default();
//! limits.hard_bytes = Some(10 << 30);
//! cluster.set_quota(b"/volumes/a", limits)?;
//!
//! let (masters, path) = cluster.locate(b"/volumes/a");
//! masters.create_snapshot(&path, "monday", |notice| eprintln!("{notice}"))?;
//! # Ok::<(), mooseng_admin::Error>(())
//! ```

mod cell_map;
mod classes;
mod cluster;
mod credentials;
mod error;
#[doc(hidden)]
pub mod escape;
mod masters;
mod snapshots;
mod survey;
mod transport;

pub use cluster::Cluster;
#[doc(hidden)]
pub use cluster::is_at_or_below;
pub use credentials::Credentials;
pub use error::{Error, Result};
pub use masters::Masters;
#[doc(hidden)]
pub use snapshots::until_taken;
pub use survey::Patience;
pub use transport::Transport;
