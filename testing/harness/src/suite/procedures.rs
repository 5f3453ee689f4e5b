//! Runs the manual's procedures from its own console blocks, one after another on one cluster of packaged machines.
//!
//! The code here does only what the manual leaves to hands: it swaps disks and machines, and assigns addresses. With
//! `--full` the machines boot systemd, and all reboot after each procedure.

mod boot_order;
mod checks;
mod gateway;
mod mixed;
mod named_files;
mod network;
mod removal;
mod site;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use self::site::{CLIENT, Site};
use super::machines::{INSTALL, Machines};
use super::{Context, Outcome};

type Procedure = fn(&mut Site<'_>) -> Result<()>;

/// Any can be left out. The later ones change the addresses and machines that the earlier ones name.
const PROCEDURES: [(&str, Procedure); 10] = [
    ("reinstall", reinstall),
    ("disks", change_disks),
    ("mount", upgrade_mount),
    ("boot", boot_order::masters_boot_last),
    ("storage", network::storage_network),
    ("keys", replace_admin_credentials),
    ("restore", restore),
    ("address", change_address),
    ("renumber", renumber),
    ("hosts", replace_hosts),
];
/// The last steps, each of which sets up another cluster.
const MIXED: &str = "mixed";
const IPV6: &str = "ipv6";
const REMOVAL: &str = "removal";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let steps = [&PROCEDURES.map(|(name, _)| name)[..], &[MIXED, IPV6, REMOVAL]].concat();
    let is_selected = context.step_filter(&steps)?;
    if let Some(reason) = Machines::obstacle() {
        return Ok(Outcome::Skipped(reason));
    }
    let mut site = Site::new(context)?;
    let selected = PROCEDURES.into_iter().filter(|(name, _)| is_selected(name));
    for (name, procedure) in [("install", install as Procedure)].into_iter().chain(selected) {
        let start = Instant::now();
        let mut result = procedure(&mut site).and_then(|()| checks::all(&site.machines));
        if context.full {
            result = result.and_then(|()| site.reboot()).and_then(|()| checks::all(&site.machines));
        }
        result.with_context(|| format!("{}step {name}", site.machines.log_tails()))?;
        println!("procedures: {name}: {:.1} s", start.elapsed().as_secs_f64());
    }
    gateway::check(site.machines.get("moose1")?).with_context(|| site.machines.log_tails())?;
    named_files::check(site.machines.get("moose1")?)?;
    if is_selected(MIXED) {
        let start = Instant::now();
        let mut result = mixed::set_up(&mut site);
        if context.full || !context.steps.is_empty() {
            result = result.and_then(|()| mixed::operate(&mut site));
        }
        result.with_context(|| format!("{}step {MIXED}", site.machines.log_tails()))?;
        println!("procedures: {MIXED}: {:.1} s", start.elapsed().as_secs_f64());
    }
    if is_selected(IPV6) {
        let mut result = network::only_ipv6(&mut site);
        if context.full {
            result = result.and_then(|()| network::restore_under_name(&mut site));
        }
        result.with_context(|| format!("{}step {IPV6}", site.machines.log_tails()))?;
    }
    if is_selected(REMOVAL) && (context.full || !context.steps.is_empty()) {
        removal::remove_cluster(&mut site)
            .with_context(|| format!("{}step {REMOVAL}", site.machines.log_tails()))?;
    }
    Ok(Outcome::Passed)
}

fn install(site: &mut Site<'_>) -> Result<()> {
    site.provide(&["moose1", "moose2", "moose3", "store1", CLIENT])?;
    site.follow_section("install.md", "Setting up a cluster")?;
    site.run(CLIENT, "echo ':/ /mnt/mooseng mooseng _netdev 0 0' >>/etc/fstab; mount /mnt/mooseng")?;
    site.run(CLIENT, "mkdir files /mnt/mooseng/files /mnt/fresh")
}

/// The units that were enabled before a purge, and no others, are enabled after the next installation.
fn reinstall(site: &mut Site<'_>) -> Result<()> {
    let store = site.machines.get("store1")?;
    let enabled = "for unit in master.service chunkserver.service web.service renew.timer; do
                       ! systemctl is-enabled --quiet mooseng-$unit || echo $unit
                   done";
    store.run("dpkg --no-triggers --purge mooseng; ! pgrep -u mooseng")?;
    store.expect(enabled, "")?;
    let printed = store.run(INSTALL)?;
    store.expect(enabled, "chunkserver.service\nrenew.timer")?;
    let advice = printed.lines().find_map(|line| line.split_once("To start it now: "));
    store.run(advice.context("the package does not say how to start")?.1).map(drop)
}

fn change_disks(site: &mut Site<'_>) -> Result<()> {
    const PAGE: &str = "operations.md";
    site.follow_section(PAGE, "Adding a disk")?;
    site.machines.wait_for("store1", "mooseng disk list 2>&1 | grep 'run this command on a master'")?;
    site.follow_section(PAGE, "Replacing a working disk")?;
    checks::all(&site.machines)?;

    let [unmount, replace] = site.blocks(PAGE, "Replacing a failed disk")?;
    site.run("store1", "rm /mnt/disk2/identity")?;
    site.machines.wait_for("moose1", "mooseng disk list | grep /mnt/disk2 | grep failed")?;
    site.machines.wait_for("store1", "! ls -l /proc/[0-9]*/fd | grep /mnt/disk2")?;
    site.follow(&unmount)?;
    site.run("store1", "find /media/disk2 -mindepth 1 -delete; chown root: /media/disk2")?;
    site.follow(&replace)?;
    checks::all(&site.machines)?;

    site.follow_section(PAGE, "Removing a disk")?;
    site.machines
        .get("moose1")?
        .expect("mooseng disk list | grep -o '/mnt/disk.' | sort", "/mnt/disk2\n/mnt/disk4")
}

/// A program keeps its working directory, its open file and its lock while the mount moves to a new binary.
fn upgrade_mount(site: &mut Site<'_>) -> Result<()> {
    if !super::surviving_mount::can_resend() {
        crate::skip::note("upgrading a mount needs Linux 6.9");
        return Ok(());
    }
    let program = "cd /mnt/mooseng; exec 3>open; flock 3; echo before >&3; touch /run/started
                   read -r line </run/input; echo $line >&3; sync open; cat open >/run/output";
    site.run(CLIENT, &format!("mkfifo /run/input; ({program}) >/var/log/program.log 2>&1 &"))?;
    site.machines.wait_for(CLIENT, "test -e /run/started")?;
    let binary = "readlink /proc/$(pgrep -f '^[^ ]*mooseng-mount --worker')/exe";
    site.run(CLIENT, INSTALL)?;
    site.machines.wait_for(CLIENT, &format!("{binary} | grep deleted"))?;
    site.follow_section("mount.md", "Upgrading a live mount")?;
    let client = site.machines.get(CLIENT)?;
    client.until(&format!("{binary} | grep -x /usr/bin/mooseng"))?;
    client.refuses("flock --nonblock --conflict-exit-code 9 /mnt/mooseng/open true", 9, "")?;
    client.expect("echo after >/run/input; flock /mnt/mooseng/open cat /run/output", "before\nafter")
}

/// Loses the admin key, then has it stolen, and then loses the certificate that has replaced it.
fn replace_admin_credentials(site: &mut Site<'_>) -> Result<()> {
    const MASTERS: [&str; 3] = ["moose1", "moose2", "moose3"];
    const ADMINISTER: &str = "mooseng cluster token list";
    const AS_WEB_VIEW: &str = "setpriv --reuid=mooseng --regid=mooseng --init-groups env -C / mooseng events";
    const AS_THIEF: &str = "mooseng --key-file /share/stolen.key cluster token list";
    let [derive, revoke, accept, issue, refuse] =
        site.blocks("security.md", "Replacing an administrator's key")?;

    site.run("moose1", "mv /etc/mooseng/admin.key /share/stolen.key")?;
    site.machines.refuse("moose1", ADMINISTER, "mooseng key admin")?;
    site.follow(&derive)?;
    site.run("moose1", ADMINISTER)?;

    site.run(CLIENT, AS_THIEF)?;
    site.follow(&revoke)?;
    site.machines.refuse(CLIENT, AS_THIEF, "revoked")?;
    site.run("moose1", ADMINISTER)?;
    site.run("moose1", AS_WEB_VIEW)?;

    site.run("moose1", "mv /etc/mooseng/admin.pem /share/lost.pem")?;
    site.machines.refuse("moose1", ADMINISTER, "revoked")?;
    for master in MASTERS {
        site.follow_on(master, &accept)?;
    }
    site.follow(&issue)?;
    for master in MASTERS {
        site.follow_on(master, &refuse)?;
    }
    site.run("moose1", ADMINISTER)?;
    site.run("moose1", AS_WEB_VIEW)?;
    site.machines.refuse(CLIENT, AS_THIEF, "revoked")?;
    site.machines.refuse(CLIENT, "mooseng --cert-file /share/lost.pem cluster token list", "cert issue")?;

    // The later procedures use the key.
    site.run("moose1", "mooseng key allow admin; rm /etc/mooseng/admin.pem /share/stolen.key /share/lost.pem")
}

/// Replaces all three masters with blank machines. Only the cluster key and store1 are left, and only store1 knows that the
/// admin key is revoked.
fn restore(site: &mut Site<'_>) -> Result<()> {
    const PAGE: &str = "backups.md";
    const MASTERS: [&str; 3] = ["moose1", "moose2", "moose3"];
    site.follow_section(PAGE, "Taking a backup")?;
    site.run("moose1", "cp /etc/mooseng/cluster.key /share")?;
    site.run("moose1", "mooseng cert issue lost --role admin --output /run/lost.pem")?;
    site.run("moose1", "mooseng --cert-file /run/lost.pem key revoke admin --yes")?;
    MASTERS.iter().try_for_each(|name| site.machines.destroy(name))?;
    site.provide(&MASTERS)?;
    site.run("moose1", "mv /share/cluster.key /root")?;
    site.follow_section(PAGE, "Restoring from a backup")?;
    checks::files(site.machines.get(CLIENT)?)?;
    site.machines.wait_for(
        "moose1",
        "mooseng --key-file /etc/mooseng/admin.key cert list 2>&1 | grep 'key.*revoked'",
    )?;
    let [check, accept, replace] = site.blocks(PAGE, "After a restore")?;
    // The report is incomplete until the chunkserver of the former moose1 is removed.
    let report = format!("{:#}", site.follow(&check).err().context("the report overlooks a lost server")?);
    ensure!(report.contains("missing files: 0 ") && report.contains("no report from moose1-"), "{report}");
    let refusal = format!("{:#}", site.follow(&accept).err().context("a master joins with the revoked key")?);
    ensure!(refusal.contains("the admin key is revoked: repeat"), "{refusal}");
    site.run("moose1", "cp /etc/mooseng/admin.pem /share")?;
    for name in &MASTERS[1..] {
        site.run(name, "install -D -m 600 /share/admin.pem /etc/mooseng/admin.pem")?;
    }
    [accept, replace, check].iter().try_for_each(|block| site.follow(block))?;
    site.run("moose1", "mooseng key allow admin")?;
    MASTERS.iter().try_for_each(|name| site.run(name, "rm /etc/mooseng/admin.pem").map(drop))
}

fn change_address(site: &mut Site<'_>) -> Result<()> {
    site.set_address("moose3", 13)?;
    site.follow_section("hosts.md", "Changing a host's address")
}

fn renumber(site: &mut Site<'_>) -> Result<()> {
    site.move_to_network("10.2.0")?;
    site.follow_section("hosts.md", "Renumbering a network")
}

fn replace_hosts(site: &mut Site<'_>) -> Result<()> {
    site.provide(&["moose4", "store2"])?;
    site.follow_section("hosts.md", "Replacing a host")?;
    site.machines.destroy("moose3")?;
    site.machines.wait_for("store1", "mooseng cluster status 2>&1 | grep revoked")?;
    site.machines.destroy("store1")
}
