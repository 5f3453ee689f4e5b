//! Deprecated items that earlier releases exported. They keep programs written for those releases compiling.
//!
//! `Client::connect` and `Client::connect_with` cannot have their old signatures back: the cluster refuses a client
//! without a key. Pass the result of [`ClientConfig::read_key`](crate::ClientConfig::read_key).

pub(crate) mod aliases;
mod attr;
mod methods;
#[doc(hidden)]
pub mod session;

use crate::OpenFile;
use crate::pure::file::Pages;

/// The error of [`ClientConfig::parse`](crate::ClientConfig::parse) and
/// [`ClientConfig::check`](crate::ClientConfig::check).
#[deprecated(note = "use mooseng_env::config::ConfigError")]
pub type ConfigError = mooseng_env::config::ConfigError;

impl OpenFile {
    /// Whether data that was cached when this client last had the file open is still valid.
    #[deprecated(note = "compare the `content_version` of the file's attributes")]
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        matches!(self.at_open(), Some((_, Pages::Right)))
    }
}
