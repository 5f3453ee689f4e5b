//! Mounts the client's `fstab` line while it has no network and no master runs.

use anyhow::Result;

use super::site::{CLIENT, Site};
use crate::suite::machines::Machine;

const MASTERS: [&str; 3] = ["moose1", "moose2", "moose3"];

pub(super) fn masters_boot_last(site: &mut Site<'_>) -> Result<()> {
    site.run(CLIENT, "umount /mnt/mooseng; mkdir /mnt/absent; ip link set eth0 down")?;
    MASTERS.iter().try_for_each(|name| site.run(name, "systemctl stop mooseng-master.service"))?;
    let client = site.machines.get(CLIENT)?;
    client.run("mount /mnt/mooseng 2>/run/said; grep 'no leader' /run/said")?;
    start_writer(client)?;
    client.run("kill $(cat /run/writer)")?;
    client.until("! grep -s '^State:.[DS]' /proc/$(cat /run/writer)/status")?;
    client.refuses("mooseng mount /mnt/mooseng", 1, "is mounted there")?;
    client.run("umount /mnt/mooseng; ! findmnt /mnt/mooseng")?;
    client.until("! pgrep -f '^[^ ]*mooseng-mount'")?;

    if site.has_systemd() {
        site.machines.reboot(&[CLIENT])?;
        let client = site.machines.get(CLIENT)?;
        await_boot(client)?;
        client.run("systemctl daemon-reload")?;
        // The machine shuts down although a program waits for the mount.
        start_writer(client)?;
        site.machines.reboot(&[CLIENT])?;
        await_boot(site.machines.get(CLIENT)?)?;
    } else {
        client.run("mount /mnt/mooseng")?;
    }
    let client = site.machines.get(CLIENT)?;
    client.run("mount -t mooseng -o _netdev :/absent /mnt/absent")?;
    start_writer(client)?;
    client.run("ip link set eth0 up")?;
    MASTERS.iter().try_for_each(|name| site.run(name, "systemctl start mooseng-master.service"))?;
    client.until("test -e /run/written")?;
    client.expect("cat /mnt/mooseng/early", "early")?;
    client.expect("unshare --mount sh -c 'umount -l /mnt/mooseng; ls -A /mnt/mooseng'", "")?;

    // A mistake is reported to the caller if the masters are up, and otherwise to programs and in the log.
    client.refuses("ls /mnt/absent", 2, "Input/output error")?;
    client.run(
        "grep 'does not exist in the cluster' /var/log/mooseng/mount-mnt-absent.log; umount /mnt/absent",
    )?;
    client.until(
        "if mount -t mooseng -o _netdev :/absent /mnt/absent 2>/run/said; then umount /mnt/absent; fi
                  grep 'does not exist in the cluster' /run/said",
    )
}

fn await_boot(client: &Machine) -> Result<()> {
    client.until("systemctl is-active multi-user.target")?;
    client.run("systemctl is-active mnt-mooseng.mount").map(drop)
}

/// Starts a program that writes a file, and returns once it waits for the mount.
fn start_writer(client: &Machine) -> Result<()> {
    client.run(
        "sh -c 'echo early >/mnt/mooseng/early && touch /run/written' >/dev/null 2>&1 & echo $! >/run/writer",
    )?;
    client.until("grep -E 'fuse|request_wait' /proc/$(cat /run/writer)/wchan")
}
