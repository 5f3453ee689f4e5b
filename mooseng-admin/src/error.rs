//! The errors of administrative calls.

use mooseng_protocol::status::CallError;

/// The result of an administrative call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call has failed. A message says what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No leader has replied in time. A change may or may not have been made.
    #[error("{0}")]
    NoLeader(String),
    /// The cluster refuses the request or its sender.
    #[error("{0}")]
    Rejected(String),
    /// A client holds up the operation, which may be repeated.
    #[error("{0}")]
    Busy(String),
    /// The key or the certificate cannot be used.
    #[error("{0}")]
    Credentials(String),
    /// Any other failure of a call, such as an error of the file system.
    #[error(transparent)]
    Call(CallError),
    /// A thread could not be started.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected { message } | CallError::Denied { message, .. } => Self::Rejected(message),
            other => Self::Call(other),
        }
    }
}

/// Formats an error and its causes on one line.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", with_causes(cause)),
        None => error.to_string(),
    }
}
