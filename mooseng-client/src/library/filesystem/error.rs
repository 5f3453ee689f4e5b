//! Errors as [`io::Error`].

use std::io;

use mooseng_env::config::ConfigError;

use crate::ClientError;

/// A refusal becomes its `errno`. Any other error keeps its message, and is the result's [inner error](io::Error::get_ref).
impl From<ClientError> for io::Error {
    fn from(error: ClientError) -> Self {
        match (&error, error.errno()) {
            (_, libc::EIO) => Self::other(error),
            (ClientError::Refused(_), errno) => os(errno),
            (_, errno) => Self::new(os(errno).kind(), error),
        }
    }
}

pub(super) fn os(errno: i32) -> io::Error {
    io::Error::from_raw_os_error(errno)
}

pub(super) fn ensure(is_met: bool, errno: i32) -> io::Result<()> {
    if is_met { Ok(()) } else { Err(os(errno)) }
}

pub(super) fn of_config(error: ConfigError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error)
}

#[cfg(test)]
mod tests {
    use mooseng_types::FsError;

    use super::*;
    use crate::Loss;

    #[test]
    fn refusal_has_its_errno_and_loss_its_message() {
        assert_eq!(
            io::Error::from(ClientError::from(FsError::NotEmpty)).raw_os_error(),
            Some(libc::ENOTEMPTY)
        );
        let lost = io::Error::from(ClientError::from(Loss::Refused(FsError::NoSpace)));
        assert_eq!(lost.kind(), io::ErrorKind::StorageFull);
        assert!(matches!(lost.downcast(), Ok(ClientError::Lost(_))));
    }
}
