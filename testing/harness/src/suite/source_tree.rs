//! Copies the project's own source tree through a mount.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::{shell, tree};

/// Compares the copy with the original after a restart, which empties all caches. Stops the cluster.
pub(super) fn copy_through(root: &Path, cluster: &mut Cluster) -> Result<()> {
    let original = tempfile::tempdir()?;
    let mut unpack = Command::new("sh");
    unpack.args(["-ec", r#"git archive --prefix=source/ HEAD | tar -x -C "$0""#]).arg(original.path());
    shell::stdout(unpack.current_dir(root))?;
    let source = original.path().join("source");
    shell::stdout(Command::new("cp").arg("-a").arg(&source).arg(cluster.mount_point()))?;
    cluster.stop()?;
    cluster.launch()?;
    let copy = tree::digest(&cluster.mount_point().join("source"))?;
    tree::expect_equal("the copy of the source tree", &tree::digest(&source)?, &copy)?;
    cluster.stop()
}
