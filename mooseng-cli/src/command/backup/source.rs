//! The places from which a copy of a backup is read, and its verification.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mooseng_master::backup::archive::Archive;
use mooseng_master::backup::nodes::Nodes;
use mooseng_master::backup::stored::Download;
use mooseng_protocol::backup::BackupKey;
use mooseng_protocol::pb;

use crate::command::node::usage;
use crate::output::{self, Progress};

/// One copy of a backup.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// A file or a pipe; `-` is standard input.
    File(PathBuf),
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

impl Source {
    pub(super) fn name(&self) -> String {
        match self {
            Self::File(path) if path == Path::new("-") => "standard input".into(),
            Self::File(path) => output::path(path),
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
        let verify = || {
            let mut input =
                Metered::new(self.open(nodes, key)?, spool, &format!("reading {}", self.name()), None);
            let mut archive = Archive::open(&mut input, key)?;
            let (inodes, header) = (archive.verify()?, archive.header().clone());
            anyhow::ensure!(
                !matches!(self, Self::Server { id, .. } if *id != header.id),
                "it is another backup"
            );
            Ok(Verified { header, length_bytes: input.length, inodes })
        };
        verify().with_context(|| format!("the backup from {} is unusable", self.name()))
    }

    fn open<'a>(
        &'a self,
        nodes: &'a impl Nodes,
        key: Option<&BackupKey>,
    ) -> anyhow::Result<Box<dyn Read + 'a>> {
        Ok(match self {
            Self::File(path) if path != Path::new("-") => Box::new(File::open(path)?),
            Self::File(_) if io::stdin().is_terminal() => {
                return Err(usage("redirect it from a file or a pipe"));
            }
            Self::File(_) => Box::new(io::stdin()),
            Self::Server { address, id } => Box::new(Download::new(nodes, address, id, key)),
        })
    }
}

/// A reader that shows its progress, and copies what it reads.
pub(super) struct Metered<R, W> {
    input: R,
    copy: W,
    length: u64,
    total: Option<u64>,
    progress: Progress,
}

impl<R, W> Metered<R, W> {
    pub(super) fn new(input: R, copy: W, label: &str, total: Option<u64>) -> Self {
        Self { input, copy, length: 0, total, progress: Progress::new(label, "MiB") }
    }
}

impl<R: Read, W: Write> Read for Metered<R, W> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(into)?;
        let failed =
            |error| io::Error::other(format!("copy it to the disk of the master's data directory: {error}"));
        self.copy.write_all(&into[..read]).map_err(failed)?;
        self.length += read as u64;
        self.progress.update(self.length >> 20, self.total.map(|total| total >> 20));
        Ok(read)
    }
}
