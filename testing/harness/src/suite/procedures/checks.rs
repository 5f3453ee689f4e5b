//! What must hold after every procedure.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::site::CLIENT;
use crate::suite::machines::{Machine, Machines};

/// Adds the same directory to the cluster and to the client's own disk, with inline, packed and larger files, ACLs and
/// extended attributes.
const WRITE: &str = "new=$(mktemp -d -p files)
                     for bytes in 0 100 20000 1100000 1200000 3000000; do head -c $bytes /dev/urandom >$new/$bytes; done
                     ln -s 100 $new/link; chown 1234:5678 $new/100; chmod 640 $new/20000
                     setfacl -m u:1234:r $new/100; setfacl -dm g:5678:rx $new; setfattr -n user.note -v kept $new $new/0
                     cp -a $new /mnt/mooseng/files; mooseng sync /mnt/mooseng";
/// Compares the two through the mount that was there all along, and through one with nothing cached.
const COMPARE: &str = r"list() (
                            cd $1
                            find . -mindepth 1 -printf '%P %y %m %U %G\n' | sort
                            find . -mindepth 1 ! -type l | sort | xargs -r getfacl --numeric
                            find . -mindepth 1 ! -type l | sort | xargs -r getfattr --dump
                        )
                        list files >/run/expected
                        mooseng mount /mnt/fresh
                        for copy in /mnt/fresh/files /mnt/mooseng/files; do
                            diff -r files $copy; list $copy | diff /run/expected -
                        done
                        mooseng umount /mnt/fresh";

pub(super) fn all(machines: &Machines) -> Result<()> {
    let (master, client) = (machines.get("moose1")?, machines.get(CLIENT)?);
    health(master)?;
    client.run(WRITE)?;
    files(client)?;
    client.until("mooseng file check /mnt/mooseng/files")?;
    master.until("mooseng fsck")?;
    machines.names().try_for_each(|name| ownership(machines.get(name)?))
}

pub(super) fn files(client: &Machine) -> Result<()> {
    client.run(COMPARE).map(drop)
}

/// Waits until there is no warning. Every procedure ends with three masters and two chunkservers.
fn health(master: &Machine) -> Result<()> {
    master.until("mooseng health; mooseng cluster status --json >/run/status")?;
    let status: Value = serde_json::from_str(&master.run("cat /run/status")?)?;
    let count = |key: &str| status[key].as_array().map_or(0, Vec::len);
    ensure!(count("masters") == 3 && count("servers") == 2, "the cluster has other members: {status}");
    master.until("mooseng cluster status --json | grep '\"voters_reachable\": *3'")
}

/// The servers run as the service user, who owns all their data. No secret is open to other users.
fn ownership(machine: &Machine) -> Result<()> {
    // A busy server may remove a directory while `find` is in it.
    let find = |arguments: &str| machine.expect(&format!("find {arguments} -ls || true"), "");
    find("/var/lib/mooseng /media/* -mindepth 1 '(' ! -user mooseng -o ! -group mooseng ')'")?;
    find("/etc/mooseng /var/lib/mooseng '(' -name '*.key' -o -name '*.pem' ')' -perm /007")?;
    machine.expect("pgrep -a -u root -f '^[^ ]*mooseng(-| daemon )(master|chunkserver)' || true", "")
}
