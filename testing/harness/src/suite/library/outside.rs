//! Builds and runs the example of `docs/library.md` in a crate outside the workspace.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;
use crate::suite::Context;
use crate::{cargo, shell};

const BUILD_LIMIT: Duration = Duration::from_mins(20);

pub(super) fn run(context: &Context, cluster: &Cluster) -> Result<()> {
    let page = fs::read_to_string(context.root.join("docs/library.md"))?;
    let block = |language: &str| {
        let rest = page.split_once(&format!("```{language}\n")).and_then(|(_, rest)| rest.split_once("```"));
        rest.map(|(text, _)| text).with_context(|| format!("the page has no {language} block"))
    };
    let (top, source) = (context.scratch.join("outside"), format!("{}/", context.root.display()));
    fs::create_dir_all(top.join("src"))?;
    let package =
        "[workspace]\n[profile.dev]\ndebug = false\n[package]\nname = \"outside\"\nedition = \"2024\"\n";
    fs::write(
        top.join("Cargo.toml"),
        format!("{package}{}", block("toml")?.replace("../mooseng/", &source)),
    )?;
    fs::copy(context.root.join("Cargo.lock"), top.join("Cargo.lock"))?;
    let config = cluster.config("mount");
    fs::write(
        top.join("src/main.rs"),
        block("rust")?.replace("/etc/mooseng/mount.toml", &config.to_string_lossy()),
    )?;
    let mut run = Command::new("cargo");
    run.args(["run", "--quiet", "--target-dir"]).arg(cargo::target_directory(&context.root).join("outside"));
    shell::visible(run.current_dir(&top), BUILD_LIMIT)?;
    ensure!(fs::read(cluster.mount_point().join("reports/today.txt"))? == b"hello\n");
    let locked = fs::read_to_string(top.join("Cargo.lock"))?;
    for name in ["fuser", "clap", "mimalloc", "libmimalloc-sys"] {
        ensure!(!locked.contains(&format!("name = \"{name}\"")), "the example depends on {name}");
    }
    Ok(())
}
