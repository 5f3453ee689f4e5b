//! The errors of the file system as those of S3.

use std::io::{self, ErrorKind};

use hyper::StatusCode;
use s3s::{S3Error, S3ErrorCode, s3_error};

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug)]
pub(crate) enum Error {
    Io(io::Error),
    S3(S3Error),
}

/// Returns the S3 error with this code and message, unless the condition holds.
macro_rules! require {
    ($condition:expr, $($error:tt)*) => {
        if !$condition {
            return Err(s3s::s3_error!($($error)*).into());
        }
    };
}
pub(crate) use require;

/// Returns `None` for a missing object.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

impl Error {
    pub(crate) fn kind(&self) -> Option<ErrorKind> {
        if let Self::Io(error) = self { Some(error.kind()) } else { None }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<S3Error> for Error {
    fn from(error: S3Error) -> Self {
        Self::S3(error)
    }
}

/// Returns an error with a code that `s3s` does not define.
pub(crate) fn custom(code: &str, status: StatusCode, message: &'static str) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(status);
    error
}

impl From<Error> for S3Error {
    fn from(error: Error) -> Self {
        let error = match error {
            Error::S3(error) => return error,
            Error::Io(error) => error,
        };
        match error.kind() {
            // An operation reports a missing bucket or key itself (see `if_found`), so this is something else.
            ErrorKind::NotFound => s3_error!(
                ServiceUnavailable,
                "A directory, or the gateway's session, has been removed: try again."
            ),
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => s3_error!(AccessDenied, "{error}"),

            ErrorKind::FileTooLarge => s3_error!(EntityTooLarge, "{error}"),
            ErrorKind::IsADirectory | ErrorKind::NotADirectory => custom(
                "KeyConflict",
                StatusCode::CONFLICT,
                "A name cannot be both an object and a directory: choose another key.",
            ),
            ErrorKind::QuotaExceeded => custom(
                "QuotaExceeded",
                StatusCode::FORBIDDEN,
                "A quota is exceeded: delete objects, or have it raised.",
            ),
            ErrorKind::StorageFull => custom(
                "InsufficientStorage",
                StatusCode::INSUFFICIENT_STORAGE,
                "The cluster is full, or the metadata is too large for a shared directory.",
            ),
            ErrorKind::ResourceBusy => custom(
                "DirectoryInUse",
                StatusCode::CONFLICT,
                "A directory has snapshots or is a cell: have those removed first.",
            ),
            ErrorKind::Interrupted => s3_error!(RequestTimeout),
            ErrorKind::StaleNetworkFileHandle => s3_error!(SlowDown, "The key keeps changing: try again."),
            _ => {
                tracing::warn!(%error, "a request has failed");
                s3_error!(InternalError, "{error}")
            }
        }
    }
}
