//! A machine under software emulation, with two processors and no network device. Its root is this machine's, read-only,
//! below a disk that takes the changes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::emulation::MARK;
use crate::shell;
use crate::suite::Context;

/// Spares the emulator work that changes no behaviour. `boot.sh` starts the second processor, because the emulator can hang
/// when a booting kernel patches code that another processor runs.
const KERNEL_OPTIONS: &str = "console=ttyS0 loglevel=0 panic=-1 mitigations=off no_timer_check tsc=reliable \
                              cryptomgr.notests init_on_alloc=0 norandmaps transparent_hugepage=never maxcpus=1";
const MACHINE: &str = "-accel tcg,thread=multi -cpu Nehalem -smp 2 -m 4096 -nodefaults -nic none -display none \
                       -serial stdio -no-reboot";
/// `unpack-kernel.sh` writes this last. A change of that script needs another name.
const INITRD: &str = "initrd-2";
const DISK_BYTES: u64 = 40 << 30;
const PREPARE_LIMIT: Duration = Duration::from_secs(15 * 60);
const RUN_LIMIT: Duration = Duration::from_secs(60 * 60);

pub(in crate::suite) struct Guest {
    root: PathBuf,
    /// The kernel, its modules and its initial RAM disk.
    kernel: PathBuf,
    /// The only directory that the guest can write.
    pub(in crate::suite) shared: PathBuf,
    disk: PathBuf,
}

impl Guest {
    /// Downloads the kernel on first use. The guest gets the `programs` under these names.
    pub(in crate::suite) fn prepare(
        context: &Context,
        version: &str,
        programs: &[(&str, PathBuf)],
    ) -> Result<Self> {
        let kernel = context.root.join("target/tools/kernels").join(version);
        if !kernel.join(INITRD).exists() {
            let mut unpack = Command::new("bash");
            unpack.arg(context.root.join("testing/harness/guest/unpack-kernel.sh")).arg(version).arg(&kernel);
            shell::stdout_within(&mut unpack, PREPARE_LIMIT)
                .with_context(|| format!("get Linux {version}"))?;
        }
        let (shared, disk) = (context.scratch.join("shared"), context.scratch.join("disk"));
        fs::create_dir_all(shared.join("bin"))?;
        for (name, program) in programs {
            shell::stdout(Command::new("strip").arg("-o").arg(shared.join("bin").join(name)).arg(program))?;
        }
        File::create(&disk)?.set_len(DISK_BYTES)?;
        shell::stdout(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&disk))?;
        Ok(Self { root: context.root.clone(), kernel, shared, disk })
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
        let job = format!(
            "cd {} && KERNEL={} exec bash testing/harness/guest/{script} {}\n",
            quote(&self.root.to_string_lossy()),
            quote(&self.kernel.to_string_lossy()),
            quoted.join(" ")
        );
        Ok(fs::write(self.shared.join("job"), job)?)
    }

    pub(in crate::suite) fn emulator(&self) -> Command {
        // A comma within an option of QEMU is written twice.
        let option = |path: &Path| path.to_string_lossy().replace(',', ",,");
        let mut command = Command::new("qemu-system-x86_64");
        command.args(MACHINE.split_whitespace()).arg("-append").arg(format!("{KERNEL_OPTIONS} {MARK}"));
        command.arg("-kernel").arg(self.kernel.join("vmlinuz")).arg("-initrd").arg(self.kernel.join(INITRD));
        command.arg("-drive").arg(format!("file={},format=raw,if=virtio,snapshot=on", option(&self.disk)));
        command
            .args(["-virtfs", "local,mount_tag=host,path=/,security_model=none,readonly=on,multidevs=remap"]);
        command
            .arg("-virtfs")
            .arg(format!("local,mount_tag=shared,path={},security_model=none", option(&self.shared)));
        command
    }
}

fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
