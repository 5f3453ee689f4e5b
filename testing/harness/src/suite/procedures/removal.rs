//! The removal of a cluster from its hosts.

use anyhow::Result;

use super::site::{CLIENT, Site};
use super::{checks, install};

const PAGE: &str = "hosts.md";
const HOSTS: [&str; 5] = [CLIENT, "store1", "moose1", "moose2", "moose3"];
/// Finds what has our name, or belongs to a deleted user. The files in /var/log stand for the journal.
const LEFTOVERS: &str = "find /etc /home /media /run/mooseng /srv /usr /var -path '/var/log/mooseng-*.*.log' -prune -o \
                              -path /var/log/journal -prune -o '(' -name '*mooseng*' -o -nouser -newer /etc/machine-id ')' \
                              -print 2>/dev/null || true
                         grep mooseng /etc/passwd /etc/group /etc/fstab /proc/mounts | grep -v mooseng-test- || true
                         pgrep --list-name mooseng || true";

/// Sets up a cluster on new machines and removes it. The machines must then accept another one.
pub(super) fn remove_cluster(site: &mut Site<'_>) -> Result<()> {
    site.clear()?;
    install(site)?;
    checks::all(&site.machines)?;

    site.run(CLIENT, "echo '# Local mooseng disks' >>/etc/fstab")?;

    let [list, unmount, purge, erase] = site.blocks(PAGE, "Removing a cluster")?;
    site.follow(&list)?;
    for block in [unmount, purge] {
        for host in HOSTS {
            site.follow_on(host, &block)?;
        }
    }
    site.follow(&erase)?;
    site.machines.get(CLIENT)?.expect("cat /etc/fstab; : >/etc/fstab", "# Local mooseng disks")?;
    for host in HOSTS {
        let machine = site.machines.get(host)?;
        machine.expect(LEFTOVERS, "")?;
        machine.run(crate::suite::machines::INSTALL)?;
    }

    site.follow_section("install.md", "Setting up a cluster")?;
    site.machines.get("store1")?.expect("mooseng mount /mnt/mooseng; ls /mnt/mooseng", "greeting")
}
