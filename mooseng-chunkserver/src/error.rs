//! The startup error of a chunkserver.

use mooseng_env::config::ConfigError;

/// Why a chunkserver failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The administrator must fix a resource named in the configuration.
    #[error("{what}")]
    Named {
        /// The problem and its remedy, on one line.
        what: String,
    },
    /// A system operation failed.
    #[error("{action}: {source}")]
    Io {
        /// The operation.
        action: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl StartError {
    pub(crate) fn named(what: String) -> Self {
        Self::Named { what }
    }

    pub(crate) fn io(action: &str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Io { action: action.to_owned(), source }
    }
}
