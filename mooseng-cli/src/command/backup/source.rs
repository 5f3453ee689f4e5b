//! The places from which a copy of a backup is read, and its verification.

use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mooseng_master::backup::archive::Archive;
use mooseng_master::backup::nodes::Nodes;
use mooseng_master::backup::stored::Download;
use mooseng_protocol::backup::BackupKey;
use mooseng_protocol::pb;

use super::encryption::DecryptArgs;
use crate::command::node::usage;
use crate::output::{self, Progress};

/// One copy of a backup.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// A file or a pipe; `-` is standard input.
    File(PathBuf, DecryptArgs),
    Server {
        address: String,
        id: String,
    },
}

/// A copy that is whole.
#[derive(Debug)]
pub(super) struct Verified {
    pub(super) header: pb::BackupHeader,
    pub(super) length_bytes: u64,
    pub(super) inodes: u64,
}

/// A failure to write what was read, which says nothing about the backup.
#[derive(Debug)]
pub(super) struct SpoolError(pub(super) io::Error);

impl fmt::Display for SpoolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for SpoolError {}

impl Source {
    pub(super) fn name(&self) -> String {
        match self {
            Self::File(path, _) if path == Path::new("-") => "standard input".into(),
            Self::File(path, _) => output::path(path),
            Self::Server { address, .. } => output::printable(address),
        }
    }

    /// Reads and checks the copy, and passes its bytes to `spool`.
    pub(super) fn verify(
        &self,
        nodes: &impl Nodes,
        key: Option<&BackupKey>,
        spool: impl Write,
    ) -> anyhow::Result<Verified> {
        let unusable = || format!("the backup from {} is unusable", self.name());
        let opened = self.open(nodes, key).with_context(unusable)?;
        let mut input = Metered::new(opened, spool, &format!("reading {}", self.name()), None);
        let mut verify = || {
            let mut archive = Archive::open(&mut input, key)?;
            let inodes = archive.verify()?;
            let header = archive.header().clone();
            anyhow::ensure!(
                !matches!(self, Self::Server { id, .. } if *id != header.id),
                "it is another backup"
            );
            Ok(Verified { header, length_bytes: input.length, inodes })
        };
        let verified = verify().with_context(unusable);
        // A failure of `spool` also fails the verification. It takes precedence, so that the backup is not blamed.
        input.copy_error.map_or(verified, |error| Err(SpoolError(error).into()))
    }

    fn open<'a>(
        &'a self,
        nodes: &'a impl Nodes,
        key: Option<&BackupKey>,
    ) -> anyhow::Result<Box<dyn Read + 'a>> {
        Ok(match self {
            Self::File(path, keys) if path != Path::new("-") => keys.open(File::open(path)?)?,
            Self::File(..) if io::stdin().is_terminal() => {
                return Err(usage("redirect it from a file or a pipe"));
            }
            Self::File(_, keys) => keys.open(io::stdin())?,
            Self::Server { address, id } => Box::new(Download::new(nodes, address, id, key)),
        })
    }
}

/// A reader that shows its progress, and copies what it reads.
pub(super) struct Metered<R, W> {
    input: R,
    copy: W,
    copy_error: Option<io::Error>,
    length: u64,
    total: Option<u64>,
    progress: Progress,
}

impl<R, W> Metered<R, W> {
    pub(super) fn new(input: R, copy: W, label: &str, total: Option<u64>) -> Self {
        Self { input, copy, copy_error: None, length: 0, total, progress: Progress::new(label, "MiB") }
    }
}

impl<R: Read, W: Write> Read for Metered<R, W> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(into)?;
        if let Err(error) = self.copy.write_all(&into[..read]) {
            let kind = error.kind();
            self.copy_error = Some(error);
            return Err(kind.into());
        }
        self.length += read as u64;
        self.progress.update(self.length >> 20, self.total.map(|total| total >> 20));
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_master::backup::nodes::Dialer;

    use super::*;

    #[test]
    fn full_spool_is_not_blamed_on_the_backup() {
        let source = Source::File("/dev/zero".into(), DecryptArgs::default());
        let nodes = Dialer::new(Vec::new());
        assert!(source.verify(&nodes, None, &mut [0_u8; 0][..]).unwrap_err().is::<SpoolError>());
        assert!(source.verify(&nodes, None, io::sink()).unwrap_err().to_string().contains("unusable"));
    }
}
