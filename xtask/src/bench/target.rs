//! What is measured: a directory, the processes behind it, and how to make its caches cold.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// The processes whose CPU time and memory are counted.
#[derive(Debug, Default, Clone)]
pub(crate) struct Pids {
    pub(crate) servers: Vec<u32>,
    pub(crate) clients: Vec<u32>,
}

/// One side of a comparison.
pub(crate) trait Target {
    fn name(&self) -> &str;
    fn directory(&self) -> &Path;
    /// What has reached a disk when fsync, or a create, has returned.
    fn durability(&self) -> String;
    /// Asked before and after each phase: a remount changes them.
    fn pids(&self) -> Pids;
    /// Unmounts and mounts again, so that the client has nothing cached.
    fn remount(&mut self) -> Result<()>;
    /// Whether it writes an erasure code.
    fn is_coded(&self) -> bool {
        false
    }
    /// Kills as many chunkservers as that code can do without.
    fn degrade(&mut self) -> Result<()> {
        Ok(())
    }
    /// Starts them again.
    fn restore(&mut self) -> Result<()> {
        Ok(())
    }
}

/// Any directory; its file system is not ours to restart, so only the kernel's caches can be dropped.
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

    /// A new directory, under another name than its path.
    pub(crate) fn create(name: &str, directory: PathBuf) -> Result<Plain> {
        std::fs::create_dir(&directory).with_context(|| format!("make {}", directory.display()))?;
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
        "as the directory's file system has it; not remounted for cold figures".to_owned()
    }

    fn pids(&self) -> Pids {
        Pids::default()
    }

    fn remount(&mut self) -> Result<()> {
        Ok(())
    }
}
