//! The procedures for hosts with SSDs and hard disks, and the commands that must treat a host's servers together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::site::Site;
use crate::suite::machines::INSTALL;
use crate::wait;

const PAGE: &str = "mixed-hosts.md";
const HOSTS: [&str; 3] = ["moose1", "moose2", "moose3"];
const LAYOUT_MAX: Duration = Duration::from_secs(180);
const FIT_DISKS: &str = "umount /mnt/disk? 2>/dev/null || true; : >/etc/fstab
                         for disk in 1:hdd1 2:hdd2 3:hdd3 4:ssd; do
                             mkdir /mnt/${disk#*:}; echo /media/disk${disk%:*} /mnt/${disk#*:} none bind,nofail >>/etc/fstab
                         done
                         mount -a";
const WRITE: &str = "head -c 3M /dev/urandom >sample
                     for directory in projects archive; do
                         for name in 1 2 3 4; do dd if=sample of=/mnt/mooseng/$directory/$name conv=fsync status=none; done
                     done";
/// Reads through a mount that has nothing cached.
const COMPARE: &str = "mkdir -p /mnt/fresh; mooseng mount /mnt/fresh
                       for file in /mnt/fresh/*/*; do cmp sample $file; done
                       mooseng umount /mnt/fresh";

/// Replaces all machines with a cluster of mixed hosts.
pub(super) fn set_up(site: &mut Site<'_>) -> Result<()> {
    site.clear()?;
    HOSTS.iter().try_for_each(|name| provide(site, name))?;
    site.follow_section(PAGE, "Setting up mixed hosts")?;
    site.run("moose1", "mooseng config set encode_delay 1s")?;
    site.run("moose1", WRITE)?;
    expect_layout(site, "projects", "ssd", [2, 2])?;
    expect_layout(site, "archive", "hdd", [3, 3])?;
    site.run("moose1", COMPARE)
}

/// Continues [`set_up`] with the rest of the page.
pub(super) fn operate(site: &mut Site<'_>) -> Result<()> {
    site.machines.refuse("moose2", "mooseng disk add /mnt/hdd3", "choose with --label")?;
    site.follow_section(PAGE, "EC4+2 on fewer than six hosts")?;
    expect_layout(site, "archive", "hdd", [6, 3])?;
    expect_servers(site, 9)?;

    treat_servers_together(site)?;
    label_existing_host(site)?;
    site.run("moose1", COMPARE)
}

fn provide(site: &mut Site<'_>, name: &str) -> Result<()> {
    site.provide(&[name])?;
    site.run(name, FIT_DISKS)
}

fn treat_servers_together(site: &mut Site<'_>) -> Result<()> {
    site.run("moose2", INSTALL)?;
    site.run("moose1", "mooseng cluster restart --rolling")?;
    site.run(
        "moose2",
        "readlink /proc/$(pgrep -f '^[^ ]*mooseng-chunkserver')/exe | grep -x /usr/bin/mooseng",
    )?;

    site.set_address("moose3", 13)?;
    site.run("moose3", "mooseng host set-address 10.0.0.13 --port 9431")?;
    site.run("moose3", "mooseng cluster refresh")?;
    site.run("moose1", "mooseng cluster token --role master,chunkserver >/share/token")?;
    site.run("moose3", "mooseng join --renew - </share/token")?;
    site.machines.wait_for("moose1", "mooseng network check")?;
    expect_servers(site, 9)?;
    site.machines.refuse("moose1", "mooseng host retire 10.0.0.13:9532 --yes", "runs in one process with")
}

fn label_existing_host(site: &mut Site<'_>) -> Result<()> {
    provide(site, "store1")?;
    site.run("moose1", "mooseng cluster token --role chunkserver >/share/token")?;
    site.run(
        "store1",
        "mooseng join - --role chunkserver --disk /mnt/hdd1 --disk /mnt/hdd2 --disk /mnt/ssd </share/token",
    )?;
    // Only a class without labels puts copies there.
    site.run("moose1", "mooseng class create everywhere --keep 4; mkdir /mnt/mooseng/old")?;
    site.run("moose1", "mooseng file class --set everywhere /mnt/mooseng/old")?;
    site.run(
        "moose1",
        "for name in $(seq 18); do dd if=sample of=/mnt/mooseng/old/$name conv=fsync status=none; done",
    )?;
    site.run("store1", "find /mnt/ssd -name '*.data' | grep .")?;
    site.follow_section(PAGE, "Labelling an existing host")?;
    expect_servers(site, 11)?;
    site.run("store1", "find /var/lib/mooseng /mnt/ssd -mindepth 1 ! -user mooseng | (! grep .)")?;
    site.run(
        "store1",
        "curl -fsS --noproxy '*' http://127.0.0.1:9416/metrics | grep -c '^mooseng_disk_copies' | grep -x 3",
    )?;

    // The only SSD is swapped, and its server returns.
    site.run(
        "store1",
        "mooseng disk retire /mnt/ssd; find /mnt/ssd -mindepth 1 -delete; mooseng disk add ssd=/mnt/ssd",
    )?;
    expect_servers(site, 11)?;
    site.run("moose1", "mooseng host retire store1 --yes")?;
    expect_servers(site, 9)
}

fn json(site: &Site<'_>, command: &str) -> Result<Value> {
    Ok(serde_json::from_str(&site.machines.run("moose1", &format!("mooseng {command} --json"))?)?)
}

/// Waits until the cluster is healthy, and expects this many servers.
fn expect_servers(site: &Site<'_>, count: usize) -> Result<()> {
    site.machines.wait_for("moose1", "mooseng health")?;
    let status = json(site, "cluster status")?;
    ensure!(status["servers"].as_array().map(Vec::len) == Some(count), "not {count} servers: {status}");
    Ok(())
}

/// Waits until each file of a directory has this many replicas on this many hosts, all on disks of one kind.
fn expect_layout(site: &Site<'_>, directory: &str, kind: &str, [replicas, hosts]: [usize; 2]) -> Result<()> {
    let status = json(site, "cluster status")?;
    let mut suitable_hosts = BTreeMap::new();
    for server in status["servers"].as_array().context("no servers")? {
        if server["labels"].as_array().is_some_and(|labels| labels.contains(&kind.into())) {
            let address = server["address"].as_str().and_then(|address| address.rsplit_once(':'));
            suitable_hosts.insert(server["name"].to_string(), address.context("no address")?.0);
        }
    }
    for name in 1..=4 {
        let command = format!("file info /mnt/mooseng/{directory}/{name}");
        wait::until(LAYOUT_MAX, &format!("{replicas} replicas on {kind} in `{command}`"), || {
            let info = json(site, &command)?;
            let copies =
                info["chunks"][0]["copies"].as_array().with_context(|| format!("no copies: {info}"))?;
            let found: Option<BTreeSet<_>> =
                copies.iter().map(|copy| suitable_hosts.get(&copy["name"].to_string())).collect();
            Ok(copies.len() == replicas && found.is_some_and(|found| found.len() == hosts))
        })?;
    }
    Ok(())
}
