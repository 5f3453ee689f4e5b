//! The packages keep `updatedb` out of the mounts, whether they are installed before or after it.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::rpm;
use crate::shell;
use crate::suite::machines::{INSTALL, Machine};

/// Prints the paths that `updatedb` finds below /mnt.
const INDEX: &str = "updatedb --database-root /mnt --output /run/index; plocate --database /run/index /mnt/";
const PRUNED: &str = "/mnt/all\n/mnt/local\n/mnt/local/file";

/// Puts Debian's `plocate` into `share`.
pub(super) fn download(share: &Path) -> Result<()> {
    let directory = share.join("plocate");
    std::fs::create_dir_all(&directory)?;
    let mut download = Command::new("apt-get");
    download.args(["-qq", "-o", "APT::Sandbox::User=root", "download", "plocate", "liburing2"]);
    shell::stdout(download.current_dir(directory))?;
    Ok(())
}

pub(super) fn check_deb(machine: &Machine) -> Result<()> {
    println!("package: updatedb");
    machine.run("dpkg --no-triggers --purge plocate mlocate locate")?;
    machine.run(INSTALL)?;
    machine.run("mooseng cluster init --copies 1; mkdir /mnt/all /mnt/local; mooseng mount /mnt/all")?;
    machine.run("touch /mnt/all/file /mnt/local/file")?;
    machine.run("dpkg --no-triggers --install /share/plocate/*.deb; dpkg --triggers-only mooseng")?;
    machine.expect(INDEX, PRUNED)?;

    // A removal restores the file exactly, so that dpkg does not take it for edited.
    machine.run("dpkg --no-triggers --purge mooseng")?;
    machine.expect("dpkg --verify plocate | grep updatedb.conf || true", "")?;
    machine.run(INSTALL)?;
    machine.run(INSTALL)?;
    machine.expect("grep -o fuse.mooseng /etc/updatedb.conf", "fuse.mooseng")?;
    machine.run("systemctl start mooseng-master.service mooseng-chunkserver.service")?;

    // As RHEL writes the setting, and without it.
    for content in [r#"PRUNEFS = "9p afs"\n"#, r#"PRUNENAMES=".git""#] {
        machine.run(&format!("printf '{content}' >/etc/updatedb.conf"))?;
        machine.run(&format!("{INDEX} | grep /mnt/all/file"))?;
        machine.run("/usr/lib/mooseng/prune-updatedb")?;
        machine.expect(INDEX, PRUNED)?;
    }
    Ok(())
}

/// The machine has the RPM.
pub(super) fn check_rpm(machine: &Machine) -> Result<()> {
    machine.put("/etc/updatedb.conf", "PRUNEFS = \"9p afs\"\n")?;
    rpm::install_stub(machine, "mlocate", "")?;
    machine.expect("cat /etc/updatedb.conf", r#"PRUNEFS = "fuse.mooseng 9p afs""#)?;
    machine.run("rpm --erase mooseng")?;
    machine.expect("cat /etc/updatedb.conf", r#"PRUNEFS = "9p afs""#)
}
