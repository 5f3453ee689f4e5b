//! Benchmark targets: a directory, the processes behind it, and a way to empty its caches.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

use super::slow_disks::DiskDelay;

/// The processes whose CPU time and memory are counted.
#[derive(Debug, Default, Clone)]
pub(crate) struct Pids {
    pub(crate) servers: Vec<u32>,
    pub(crate) clients: Vec<u32>,
    /// Those of `servers` that are MooseNG's chunkservers.
    pub(crate) chunkservers: Vec<u32>,
}

/// One side of a comparison.
pub(crate) trait Target {
    fn name(&self) -> &str;
    fn directory(&self) -> &Path;
    /// Describes what is durable when an fsync or a create returns.
    fn durability(&self) -> String;
    /// Called before and after each phase, since a remount changes the pids.
    fn pids(&self) -> Pids;
    /// Unmounts and mounts again, so that the client has nothing cached.
    fn remount(&mut self) -> Result<()>;
    /// Returns further mounts, which it keeps from the first call on; none if it can have only one.
    fn more_mounts(&mut self, _count: usize) -> Result<Vec<PathBuf>> {
        Ok(Vec::new())
    }
    /// The directories in which its servers keep file data.
    fn disks(&self) -> Vec<PathBuf> {
        Vec::new()
    }
    /// Gives each of its empty servers several disks with this delay.
    fn delay_disks(&mut self, _delay: &DiskDelay) -> Result<()> {
        bail!("the disks of {} cannot be delayed", self.name())
    }
    /// Whether it writes an erasure code.
    fn is_coded(&self) -> bool {
        false
    }
    /// Kills as many chunkservers as the code can lose.
    fn degrade(&mut self) -> Result<()> {
        Ok(())
    }
    /// Starts them again.
    fn restore(&mut self) -> Result<()> {
        Ok(())
    }
}

/// An arbitrary directory. Its file system cannot be restarted, so only the kernel's caches can be dropped.
#[derive(Debug)]
pub(crate) struct Plain {
    name: String,
    directory: PathBuf,
}

impl Plain {
    pub(crate) fn new(directory: &Path) -> Result<Plain> {
        let directory = directory.canonicalize().with_context(|| format!("find {}", directory.display()))?;
        Ok(Plain { name: directory.display().to_string(), directory })
    }

    /// Creates a new directory as a target with the given name.
    pub(crate) fn create(name: &str, directory: PathBuf) -> Result<Plain> {
        std::fs::create_dir(&directory).with_context(|| format!("create {}", directory.display()))?;
        Ok(Plain { name: name.to_owned(), directory })
    }
}

impl Target for Plain {
    fn name(&self) -> &str {
        &self.name
    }

    fn directory(&self) -> &Path {
        &self.directory
    }

    fn durability(&self) -> String {
        "depends on the directory's file system; not remounted for cold figures".to_owned()
    }

    fn pids(&self) -> Pids {
        Pids::default()
    }

    fn remount(&mut self) -> Result<()> {
        Ok(())
    }
}
