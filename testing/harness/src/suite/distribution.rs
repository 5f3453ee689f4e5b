//! Releases the last commit from a clone, and uses the files as sites do: with an old glibc, on Debian 11, from the RPM,
//! and in a cluster of both architectures.

mod guest_host;
mod release;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use self::guest_host::GuestHost;
use super::kernels::systems::{ARM64_16K, LINUX_5_10};
use super::machines::{Init, Machine, Machines};
use super::{Context, Outcome, kernels, package, source_tree};
use crate::architecture::Architecture;
use crate::cluster::{Cluster, Options};
use crate::toolchain::Toolchain;
use crate::{shell, wait};

type Step = fn(&Context, &mut Machines) -> Result<()>;

const STEPS: [(&str, Step); 5] =
    [("images", images), ("glibc", oldest_glibc), ("rpm", rpm), ("debian11", debian_11), ("mixed", mixed)];
/// Container images tell dpkg to leave out manuals.
const INSTALL: &str =
    "dpkg --no-triggers --path-include='/*' --install /share/*_$(dpkg --print-architecture).deb";
const UNPACK_SOURCE: &str = "mkdir -p source /mnt/mooseng; tar -xf /share/source.tar -C source";
/// Sets up a cluster on one host, and compares the source tree with a copy that a second mount reads.
const COPY_ALONE: &str = "mooseng cluster init --copies 1
                          mooseng mount /mnt/mooseng; cp -a source /mnt/mooseng; mooseng umount /mnt/mooseng
                          mooseng mount /mnt/mooseng; diff -r --no-dereference source /mnt/mooseng/source
                          mooseng umount /mnt/mooseng; mooseng fsck";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let is_selected = context.step_filter(&STEPS.map(|(name, _)| name))?;
    if let Some(reason) = kernels::obstacle().or_else(Machines::obstacle) {
        return Ok(Outcome::Skipped(reason));
    }
    let mut machines = Machines::new(context)?;
    let share = machines.share();
    release::publish(context, &share)?;
    let mut archive = Command::new("git");
    archive.current_dir(&context.root).args(["archive", "HEAD", "--output"]).arg(share.join("source.tar"));
    shell::stdout(&mut archive)?;
    let mut failed = Vec::new();
    for (name, step) in STEPS.into_iter().filter(|(name, _)| is_selected(name)) {
        println!("distribution: {name}");
        if let Err(error) = step(context, &mut machines) {
            wait::check_interrupt()?;
            println!("{}distribution: {name}: FAILED: {error:#}", machines.log_tails());
            failed.push(name);
        }
    }
    ensure!(failed.is_empty(), "these steps failed: {failed:?}");
    Ok(Outcome::Passed)
}

/// Each image names its architecture, and runs its program with nothing but its own libraries.
fn images(context: &Context, machines: &mut Machines) -> Result<()> {
    for architecture in Architecture::ALL {
        let directory = context.scratch.join(format!("image-{architecture}"));
        fs::create_dir_all(directory.join("root"))?;
        let script = r#"tar -xf "$0"/*-"$1".oci.tar
                        grep -qr "\"architecture\":\"$1\"" blobs
                        tar -xf "blobs/sha256/$(ls -S blobs/sha256 | head -n 1)" -C root"#;
        let mut unpack = Command::new("sh");
        unpack.args(["-ec", script]).arg(machines.share()).arg(architecture.to_string());
        shell::stdout(unpack.current_dir(&directory))?;

        let root = directory.join("root");
        let mut program;
        if architecture.is_native() {
            program = Command::new("chroot");
            program.arg(&root).arg("/usr/bin/mooseng");
        } else {
            program = Command::new(format!("qemu-{}", architecture.machine()));
            program.arg("-L").arg(&root).arg(root.join("usr/bin/mooseng"));
        }
        let version = shell::stdout(program.arg("--version"))?;
        ensure!(version.starts_with(concat!("mooseng ", env!("CARGO_PKG_VERSION"))), "{version}");
    }
    Ok(())
}

/// Runs a cluster with the glibc of RHEL 8.
fn oldest_glibc(context: &Context, machines: &mut Machines) -> Result<()> {
    let directory = std::path::absolute(context.scratch.join("tarball"))?;
    fs::create_dir_all(&directory)?;
    let tarball = file_ending_with(&machines.share(), "-x86_64.tar.gz")?;
    shell::stdout(
        Command::new("tar").args(["--strip-components=1", "-xf"]).arg(tarball).current_dir(&directory),
    )?;
    let binary = directory.join("bin/mooseng");
    let toolchain = Toolchain::install(&context.root, Architecture::Amd64)?;
    let mut patch = Command::new("patchelf");
    patch.arg("--set-interpreter").arg(toolchain.loader());
    shell::stdout(patch.args(["--force-rpath", "--set-rpath", &toolchain.library_path()]).arg(&binary))?;

    let mut cluster = Cluster::start(&Options { binary, ..context.options() })?;
    for (daemon, pid) in cluster.serving_pids() {
        let mappings = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        ensure!(mappings.contains("/libc-2.28.so"), "{daemon} uses another glibc:\n{mappings}");
    }
    source_tree::copy_through(&context.root, &mut cluster)
}

fn rpm(_: &Context, machines: &mut Machines) -> Result<()> {
    let machine = machines.add("moose1", 1, Init::Systemd)?;
    package::rpm::record_base_system(machine)?;
    machine.run("rpm --install /share/*.x86_64.rpm")?;
    machine.run(UNPACK_SOURCE)?;
    machine.run(COPY_ALONE)?;
    // rpm installs a package only on its own architecture, so this one can merely be read.
    machine.expect("rpm --query --package --queryformat '%{ARCH}' /share/*.aarch64.rpm", "aarch64")?;
    machine.run(
        "cat /share/*.aarch64.rpm | rpm2archive - | tar -xzO ./usr/bin/mooseng >from-rpm
                 dpkg-deb --fsys-tarfile /share/*_arm64.deb | tar -xO ./usr/bin/mooseng | cmp from-rpm",
    )?;
    machines.destroy("moose1")
}

fn debian_11(context: &Context, machines: &mut Machines) -> Result<()> {
    let host = GuestHost::boot(context, machines, LINUX_5_10, 3)?;
    host.run("grep -q '^11' /etc/debian_version")?;
    for script in [INSTALL, UNPACK_SOURCE, COPY_ALONE] {
        host.run(script)?;
    }
    Ok(())
}

/// An x86-64 machine and an arm64 guest first exchange their disks, and then form one cluster.
fn mixed(context: &Context, machines: &mut Machines) -> Result<()> {
    let arm = GuestHost::boot(context, machines, ARM64_16K, 2)?;
    let share = machines.share();
    let x86 = machines.add("moose1", 1, Init::Script)?;
    arm.run("test $(getconf PAGESIZE) = 16384")?;
    for script in [INSTALL, UNPACK_SOURCE] {
        x86.run(script)?;
        arm.run(script)?;
    }
    exchange_disks(x86, &share, &arm)?;

    println!("distribution: one cluster");
    x86.run("mooseng cluster init")?;
    let printed = x86.run("mooseng cluster token")?;
    let token = printed.split_whitespace().find(|word| word.starts_with("mng1-")).context("no token")?;
    arm.run(&format!("mooseng join {token} --role master,chunkserver; mooseng mount /mnt/mooseng"))?;
    x86.run("mooseng mount /mnt/mooseng; cp -a source /mnt/mooseng/x86; mooseng sync /mnt/mooseng")?;
    arm.run("diff -r --no-dereference source /mnt/mooseng/x86")?;
    // Both masters vote, so the cluster stops if one computes another hash of the metadata.
    x86.until("mooseng cluster transfer-leader 2")?;
    arm.run("cp -a source /mnt/mooseng/arm; mooseng sync /mnt/mooseng")?;
    x86.run("diff -r --no-dereference source /mnt/mooseng/arm")?;
    x86.until("mooseng file check /mnt/mooseng && mooseng fsck")
}

/// Each host reads the masters' and chunkservers' directories that the other has written, and adds to them.
fn exchange_disks(x86: &Machine, share: &Path, arm: &GuestHost) -> Result<()> {
    let script = |actions: &str| format!("{}\n{actions}", include_str!("distribution/disks.sh"));
    println!("distribution: the disks move to arm64");
    x86.run(&script("start; write x86; stop"))?;
    fs::rename(share.join("disks.tar"), arm.share().join("disks.tar"))?;
    arm.run(&script("start; write arm; lose_server; check x86; stop"))?;
    println!("distribution: the disks move back");
    fs::rename(arm.share().join("disks.tar"), share.join("disks.tar"))?;
    x86.run(&script("start; lose_server; check x86; check arm; stop"))?;
    Ok(())
}

fn file_ending_with(directory: &Path, end: &str) -> Result<PathBuf> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(end) {
            return Ok(path);
        }
    }
    anyhow::bail!("the release has no file *{end}")
}
