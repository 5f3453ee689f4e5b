//! A baseline peer: the client's `examples/empty.rs`, a single-threaded in-memory file system. Nothing on FUSE can be
//! faster, so it shows the share of FUSE itself in a figure.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::target::{Pids, Target};
use super::wire;
use crate::{mounts, shell, wait};

const START_LIMIT: Duration = Duration::from_secs(20);
const STOP_LIMIT: Duration = Duration::from_secs(20);

pub(crate) struct Empty {
    mount: PathBuf,
    server: Child,
}

/// Builds it, and mounts it below `base`.
pub(crate) fn start(root: &Path, base: &Path) -> Result<Empty> {
    let program = wire::build_example(root, "empty")?;
    let mount = base.join("mnt");
    fs::create_dir_all(&mount).with_context(|| format!("create {}", mount.display()))?;
    let mut command = Command::new(program);
    command.arg(&mount).stdin(Stdio::null()).process_group(0);
    let server = command.spawn().with_context(|| format!("start {}", shell::describe(&command)))?;
    let mut empty = Empty { mount, server };
    wait::until(START_LIMIT, "the empty file system to be mounted", || {
        if let Some(status) = empty.server.try_wait()? {
            bail!("it ended before it was mounted: {status}");
        }
        Ok(mounts::is_mounted(&empty.mount))
    })?;
    Ok(empty)
}

impl Target for Empty {
    fn name(&self) -> &str {
        "empty"
    }

    fn directory(&self) -> &Path {
        &self.mount
    }

    fn durability(&self) -> String {
        "a single-threaded FUSE server that replies from memory; nothing is durable".to_owned()
    }

    fn pids(&self) -> Pids {
        Pids { clients: vec![self.server.id()], ..Pids::default() }
    }

    /// Does nothing, since a remount would lose the files. The caller drops the kernel's caches, and there are no
    /// others.
    fn remount(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Drop for Empty {
    fn drop(&mut self) {
        mounts::unmount(&self.mount);
        // The server exits when it is unmounted.
        if !wait::quietly(STOP_LIMIT, || !matches!(self.server.try_wait(), Ok(None))) {
            self.server.kill().ok();
            self.server.wait().ok();
        }
    }
}
