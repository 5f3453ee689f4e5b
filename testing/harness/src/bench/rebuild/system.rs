//! The suite's interface to a file system with chunkservers: MooseNG or a peer.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::bench::moosefs::MooseFs;
use crate::bench::target::Target as _;
use crate::chunks::Chunks;
use crate::cluster::Cluster;

/// One more than the shards of `EC4+2`.
pub(super) const SERVERS: u16 = 7;

/// A cluster with chunkservers numbered from 1.
pub(super) trait System {
    /// Describes the system and its durability.
    fn describe(&self) -> String;
    fn mount(&self) -> &Path;
    /// Where a chunkserver has its chunks.
    fn disk(&self, number: u16) -> PathBuf;
    /// `kill -9` of a chunkserver, which is not started again.
    fn kill(&mut self, number: u16) -> Result<()>;
    /// Returns the number of undergoal chunks, or `None` if it is currently unknown.
    fn undergoal(&self) -> Result<Option<u64>>;
}

impl System for Cluster {
    fn describe(&self) -> String {
        format!("mooseng: 3 masters, {SERVERS} chunkservers; a copy or shard counts when it is on its disk")
    }

    fn mount(&self) -> &Path {
        self.mount_point()
    }

    fn disk(&self, number: u16) -> PathBuf {
        self.data().join(format!("chunkserver-{number}/disk"))
    }

    fn kill(&mut self, number: u16) -> Result<()> {
        Cluster::kill(self, &format!("chunkserver-{number}"))
    }

    fn undergoal(&self) -> Result<Option<u64>> {
        Ok(Chunks::query(self)?.undergoal())
    }
}

impl System for MooseFs {
    fn describe(&self) -> String {
        format!("moosefs: {}", self.durability())
    }

    fn mount(&self) -> &Path {
        self.directory()
    }

    fn disk(&self, number: u16) -> PathBuf {
        MooseFs::disk(self, number)
    }

    fn kill(&mut self, number: u16) -> Result<()> {
        MooseFs::kill(self, number)
    }

    fn undergoal(&self) -> Result<Option<u64>> {
        MooseFs::undergoal(self).map(Some)
    }
}
