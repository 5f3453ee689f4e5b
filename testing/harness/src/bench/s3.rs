//! `bench --suite s3`: the gateway beside SeaweedFS and MinIO. The script has a network namespace of its own.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::BenchArgs;
use crate::conda::python;
use crate::shell;

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let mut script = python(
        root,
        "s3-peers",
        &["python=3.12", "boto3", "curl", "seaweedfs", "minio-server"],
        "s3/bench.py",
    )?;
    script.current_dir(scratch).env("MOOSENG", args.binary(root)?).env("MOOSENG_DATA", scratch.join("data"));
    script
        .env("MOUNT", scratch.join("mnt"))
        .env("PORT", args.port_base.to_string())
        .env("FILES", args.files().to_string());
    shell::visible(&mut script, Duration::from_secs(3600))
}
