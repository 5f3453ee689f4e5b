//! The Container Storage Interface driver of MooseNG, which `mooseng daemon csi` runs (docs/design/kubernetes.md).
//!
//! A volume is a directory with a quota. The controller provisions it with an export's credentials, and the node service
//! binds it from the node's shared mount into a pod.

mod calls;
mod config;
mod controller;
mod driver;
mod id;
mod identity;
mod mount_flags;
mod node;
mod request;
mod secret;
mod shared_mount;
mod status;
mod store;
mod wire;

pub use config::{Config, Services};
pub use driver::Driver;
pub use secret::manifest;
pub use shared_mount::run_mount;
