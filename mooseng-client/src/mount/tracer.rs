//! Reads the calls of a mount from another process. The daemon's side is `runtime/recording.rs`.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::{Errno, retry_on_intr};

use super::control::{ControlError, locate};
use crate::common::file_request::VALUE_MAX;
use crate::fuse::control::TRACE;

/// A watcher. It holds no descriptor, which would make the mount busy.
#[derive(Debug)]
pub struct Tracer {
    point: PathBuf,
}

impl Tracer {
    /// Watches the mount that holds `path`.
    pub fn new(path: &Path) -> Result<Self, ControlError> {
        let (_, point) = locate(path)?;
        Ok(Self { point })
    }

    /// Returns a `TracePage` with a recording's calls from number `from` on. The mount records calls for as long as it
    /// is asked every few seconds.
    pub fn page<R: prost::Message + Default>(&self, recording: u64, from: u64) -> Result<R, ControlError> {
        let name = format!("{TRACE}{recording}.{from}");
        let mut value = vec![0; VALUE_MAX];
        let length = match retry_on_intr(|| rustix::fs::getxattr(&self.point, &name, &mut value[..])) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => {
                // Either the file system has been unmounted, which `locate` reports, or its daemon cannot trace.
                return Err(locate(&self.point).err().unwrap_or(ControlError::Unsupported));
            }
            other => other?,
        };
        Ok(R::decode(&value[..length]).map_err(io::Error::other)?)
    }
}
