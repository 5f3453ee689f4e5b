//! Errors of keys, certificates and their files.

use std::io;
use std::path::PathBuf;

/// A key, a certificate or a file that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// The input is malformed or unsuitable. The text says why.
    #[error("{0}")]
    Invalid(String),
    /// The content of a file is malformed or unsuitable.
    #[error("cannot use {}: {problem}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// A file cannot be read or written.
    #[error("cannot {action} {}: {cause}", path.display())]
    Io {
        /// `read` or `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
}

impl From<x509_cert::der::Error> for PkiError {
    fn from(error: x509_cert::der::Error) -> Self {
        invalid(format!("cannot encode the certificate: {error}"))
    }
}

pub(super) fn invalid(problem: impl Into<String>) -> PkiError {
    PkiError::Invalid(problem.into())
}
