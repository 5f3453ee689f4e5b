//! The procedures of `network.md`: a storage network, and a cluster that has only IPv6.

use anyhow::{Result, ensure};

use super::checks;
use super::site::{CLIENT, Site};

const PAGE: &str = "network.md";
const SERVERS: [&str; 4] = ["moose1", "moose2", "moose3", "store1"];
/// Leaves a machine no IPv4 address. It prefers a temporary address as the source, and has a deprecated one.
const ONLY_IPV6: &str = "ip -4 address flush dev eth0
    ip address add fd00::$number/64 dev eth0 nodad mngtmpaddr valid_lft 9000 preferred_lft 9000
    ip address add fd00::dead:$number/64 dev eth0 nodad preferred_lft 0
    printf '127.0.1.1 %s\\n' $(hostname) >>/etc/hosts
    test $(hostname) = moose1 || echo fd00::1 moose1 >>/etc/hosts";

/// Copies travel through the second network, until the addresses are removed.
pub(super) fn storage_network(site: &mut Site<'_>) -> Result<()> {
    for (number, name) in (1..).zip(SERVERS) {
        site.machines.connect_to_second_switch(name, &format!("10.1.0.{number}/24"))?;
    }
    site.machines.refuse(
        "store1",
        "mooseng host set-address --storage-address 10.1.0.1",
        "not an address of this",
    )?;
    site.follow_section(PAGE, "Setting up a storage network")?;
    if site.has_systemd() {
        site.reboot()?;
    }
    checks::all(&site.machines)?;
    site.follow_section(PAGE, "Checking the network")?;
    let before = second_network_bytes(site)?;
    site.run(
        CLIENT,
        "head -c 32M /dev/urandom >/mnt/mooseng/large; sync /mnt/mooseng/large; rm /mnt/mooseng/large",
    )?;
    let carried = second_network_bytes(site)? - before;
    ensure!(carried >= 32 << 20, "the storage network has carried only {carried} bytes of a second copy");

    for name in SERVERS {
        site.run(
            name,
            "mooseng host set-address --no-storage-address; ! grep -r storage_address /etc/mooseng/*.toml",
        )?;
    }
    SERVERS.iter().try_for_each(|name| site.run(name, "ip link delete eth1"))
}

/// Returns what store1 has sent and received there.
fn second_network_bytes(site: &Site<'_>) -> Result<u64> {
    let counters = site.machines.run("store1", "sed -n 's/.*eth1://p' /proc/net/dev")?;
    let counters: Vec<u64> = counters.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    Ok(counters.iter().step_by(8).sum())
}

/// Replaces all machines. They have Debian's line `127.0.1.1 HOSTNAME`.
pub(super) fn only_ipv6(site: &mut Site<'_>) -> Result<()> {
    let names: Vec<String> = site.machines.names().map(str::to_owned).collect();
    names.iter().try_for_each(|name| site.machines.destroy(name))?;
    for (name, number) in [("moose1", 1), ("moose2", 2), ("store1", 4), (CLIENT, 5)] {
        provide(site, name, number)?;
    }
    site.follow_section(PAGE, "IPv6")?;
    site.run(CLIENT, "head -c 3M /dev/urandom >sample; cp sample /mnt/mooseng; mooseng umount /mnt/mooseng")?;

    // The master moves to a name. A host that joins through another address of it keeps that address.
    site.run(
        "moose1",
        "mooseng host set-address moose1; mooseng cluster token --role chunkserver >/share/token",
    )?;
    site.run(
        "moose2",
        "mooseng join - --role chunkserver --master '[fd00::1]' </share/token; mooseng cluster refresh",
    )?;
    site.run("moose2", r"grep -F 'fd00::1]:9421' /etc/mooseng/chunkserver.toml")?;
    site.run("moose2", r"grep '^listen = .\[fd00::2\]' /etc/mooseng/chunkserver.toml")?;

    site.run("moose1", "mooseng cluster token --role s3 | mooseng join - --role s3 --timeout 1m")?;
    site.run("moose1", "grep 'advertise = .moose1:' /etc/mooseng/s3.toml")?;
    site.run("moose1", "mooseng web --listen '[::]:9414' >/var/log/web.log 2>&1 &")?;
    for (name, host) in [(CLIENT, "[fd00::1]"), ("moose1", "127.0.0.1")] {
        site.machines.wait_for(name, &format!("curl -gfsS --noproxy '*' http://{host}:9414/"))?;
    }
    let port = "$(sed -n 's/^advertise.*:\\([0-9]*\\).*/\\1/p' /etc/mooseng/s3.toml)";
    site.run("moose1", &format!("curl -gks --noproxy '*' https://[fd00::1]:{port}/ | grep AccessDenied"))
}

/// Continues [`only_ipv6`]: a blank machine takes the lost master's name, although that is a loopback address there.
pub(super) fn restore_under_name(site: &mut Site<'_>) -> Result<()> {
    site.run("moose1", "mooseng backup create; cp /etc/mooseng/cluster.key /share")?;
    provide(site, "moose1", 1)?;
    site.run("moose1", "mooseng backup restore --cluster-key /share/cluster.key --from fd00::4")?;
    site.run("moose1", "grep 'advertise = .moose1:9421' /etc/mooseng/master.toml")?;
    // The client would send to the lost machine's hardware address for half a minute.
    site.run(CLIENT, "ip neighbour flush dev eth0")?;
    site.run(CLIENT, "mooseng mount /mnt/mooseng; cmp sample /mnt/mooseng/sample")
}

fn provide(site: &mut Site<'_>, name: &str, number: u8) -> Result<()> {
    site.provide(&[name])?;
    for (key, value) in [("bindv6only", 1), ("conf/eth0/accept_dad", 0), ("conf/eth0/use_tempaddr", 2)] {
        site.machines.set_network_sysctl(name, &format!("ipv6/{key}"), value)?;
    }
    site.run(name, &format!("number={number}; {ONLY_IPV6}"))?;
    site.machines.wait_for(name, "ip -6 address show temporary -tentative | grep fd00:")
}
