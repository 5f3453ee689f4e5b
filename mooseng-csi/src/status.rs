//! Converts the errors of the libraries to gRPC's.
//!
//! Kubernetes repeats a call that was `UNAVAILABLE` until it has a result, even if its claim is gone. After most other
//! codes it assumes that nothing was created. Whatever may have an unknown outcome is therefore `UNAVAILABLE`.

use std::io::{self, ErrorKind};

use mooseng_admin::Error as AdminError;
use mooseng_client::ClientError;
use mooseng_protocol::status::CallError;
use tonic::{Code, Status};

/// An error that has a gRPC code.
pub(crate) trait Coded: std::error::Error + Send + Sync + 'static {
    fn code(&self) -> Code;
}

impl Coded for io::Error {
    fn code(&self) -> Code {
        match self.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Code::NotFound,
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Code::ResourceExhausted,
            ErrorKind::InvalidInput | ErrorKind::InvalidFilename => Code::InvalidArgument,
            _ => match self.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(ClientError::Rejected { .. }) => Code::FailedPrecondition,
                _ => Code::Unavailable,
            },
        }
    }
}

impl Coded for AdminError {
    fn code(&self) -> Code {
        match self {
            Self::Call(CallError::Refused(error)) => io::Error::from_raw_os_error(error.errno()).code(),
            Self::Rejected(_) => Code::FailedPrecondition,
            _ => Code::Unavailable,
        }
    }
}

impl Coded for mooseng_tree::Error {
    fn code(&self) -> Code {
        match (self.downcast_ref::<AdminError>(), self.downcast_ref::<io::Error>().map(Coded::code)) {
            (Some(error), _) => error.code(),
            // The tree job itself has failed. A repeated call would present the same job token and get the same result,
            // so the code must not be `UNAVAILABLE`.
            (None, None | Some(Code::Unavailable)) => Code::Internal,
            (None, Some(code)) => code,
        }
    }
}

/// Whether the caller may give up after this error.
pub(crate) fn is_final(status: &Status) -> bool {
    status.code() != Code::Unavailable
}

/// Makes the caller repeat a call after this error.
pub(crate) fn again(status: Status) -> Status {
    Status::unavailable(status.message())
}

/// Makes the caller repeat a deletion that has failed with `NOT_FOUND`. The missing object has either vanished
/// meanwhile, or moved in the promotion of a mirror, and the next attempt sees which.
pub(crate) fn again_if_missing(status: Status) -> Status {
    if status.code() == Code::NotFound { again(status) } else { status }
}

pub(crate) trait During<T> {
    /// Converts an error, and names the action that has failed.
    fn during(self, action: impl std::fmt::Display) -> Result<T, Status>;
}

impl<T, E: Coded> During<T> for Result<T, E> {
    fn during(self, action: impl std::fmt::Display) -> Result<T, Status> {
        self.map_err(|error| Status::new(error.code(), format!("{action}: {:#}", anyhow::Error::new(error))))
    }
}

/// Turns the errors of these kinds into `None`.
pub(crate) fn unless<T>(kinds: &[ErrorKind], result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if kinds.contains(&error.kind()) { Ok(None) } else { Err(error) })
}
