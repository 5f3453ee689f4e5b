//! A machine under software emulation, with two processors and no network device. Its root directory is read-only, below a
//! disk that takes the changes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::systems::System;
use crate::architecture::Architecture;
use crate::emulation::MARK;
use crate::shell;
use crate::suite::Context;

/// Spares the emulator work that changes no behaviour. `boot.sh` starts the second processor, because the emulator can hang
/// when a booting kernel patches code that another processor runs.
const KERNEL_OPTIONS: &str = "loglevel=0 panic=-1 mitigations=off no_timer_check tsc=reliable \
                              cryptomgr.notests init_on_alloc=0 norandmaps transparent_hugepage=never maxcpus=1";
const MACHINE: &str =
    "-accel tcg,thread=multi -smp 2 -m 4096 -nodefaults -nic none -display none -serial stdio -no-reboot";
const DISK_BYTES: u64 = 40 << 30;
const RUN_LIMIT: Duration = Duration::from_secs(60 * 60);

/// Whose programs a guest runs.
#[derive(Clone, Copy, Debug)]
pub(in crate::suite) enum Userland {
    /// Those of this machine.
    Host,
    /// Those of the distribution that the kernel belongs to.
    Distribution,
}

pub(in crate::suite) struct Guest {
    system: System,
    checkout: PathBuf,
    /// The kernel, its modules and its initial RAM disk.
    kernel: PathBuf,
    /// What the guest sees as `/`.
    root: PathBuf,
    /// The only directory that the guest can write.
    pub(in crate::suite) shared: PathBuf,
    disk: PathBuf,
}

impl Guest {
    /// Downloads what the guest needs on first use.
    pub(in crate::suite) fn prepare(context: &Context, system: System, userland: Userland) -> Result<Self> {
        let kernel = system.kernel(&context.root)?;
        let root = match userland {
            Userland::Host => PathBuf::from("/"),
            Userland::Distribution => system.distribution(&context.root)?,
        };
        let scratch = std::path::absolute(&context.scratch)?.join(system.name);
        let shared = scratch.join("shared");
        fs::create_dir_all(shared.join("bin"))?;
        let disk = scratch.join("disk");
        File::create(&disk)?.set_len(DISK_BYTES)?;
        shell::stdout(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&disk))?;
        Ok(Self { system, checkout: context.root.clone(), kernel, root, shared, disk })
    }

    /// Boots, and runs the harness's task `suite` with these arguments.
    pub(super) fn run_suite(&self, words: &[&str]) -> Result<()> {
        let status = self.shared.join("status");
        self.set_job("run-suite.sh", words)?;
        fs::write(&status, "unknown")?;
        shell::visible(&mut self.emulator(), RUN_LIMIT)?;
        let status = fs::read_to_string(status)?;
        ensure!(status.trim() == "0", "exit code {}", status.trim());
        Ok(())
    }

    /// Chooses the script of `testing/harness/guest` that the next boot runs.
    pub(in crate::suite) fn set_job(&self, script: &str, words: &[&str]) -> Result<()> {
        let quoted: Vec<String> = words.iter().map(|word| quote(word)).collect();
        let checkout = quote(&self.checkout.to_string_lossy());
        let kernel = quote(&self.kernel.to_string_lossy());
        let job = format!(
            "export PATH=/usr/sbin:/usr/bin\n\
             [ -d {checkout} ] || mount -t 9p -o X-mount.mkdir,ro,trans=virtio,msize=512000,cache=loose checkout {checkout}\n\
             cd {checkout} && KERNEL={kernel} exec bash testing/harness/guest/{script} {}\n",
            quoted.join(" ")
        );
        Ok(fs::write(self.shared.join("job"), job)?)
    }

    pub(in crate::suite) fn emulator(&self) -> Command {
        let architecture = self.system.architecture();
        let mut command = Command::new(format!("qemu-system-{}", architecture.machine()));
        command.args(MACHINE.split_whitespace()).args(["-cpu", self.system.processor]);
        let console = match architecture {
            Architecture::Amd64 => "ttyS0",
            Architecture::Arm64 => {
                command.args(["-machine", "virt"]);
                "ttyAMA0"
            }
        };
        command.arg("-append").arg(format!("console={console} {KERNEL_OPTIONS} {MARK}"));
        command.arg("-kernel").arg(self.kernel.join("vmlinuz"));
        command.arg("-initrd").arg(self.kernel.join("initrd"));
        command.arg("-drive").arg(format!("file={},format=raw,if=virtio,snapshot=on", option(&self.disk)));
        let exports = [
            ("host", &self.root, ",readonly=on,multidevs=remap"),
            ("checkout", &self.checkout, ",readonly=on,multidevs=remap"),
            ("shared", &self.shared, ""),
        ];
        for (tag, path, flags) in exports {
            command.arg("-virtfs");
            command.arg(format!("local,mount_tag={tag},path={},security_model=none{flags}", option(path)));
        }
        command
    }
}

/// A comma within an option of QEMU is written twice.
fn option(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
