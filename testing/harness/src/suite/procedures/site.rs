//! The manual's example machines, with the package installed.

use anyhow::{Context as _, Result, anyhow};

use crate::dist::{Compression, Dist};
use crate::suite::Context;
use crate::suite::machines::{INSTALL, Init, Machines};
use crate::suite::manual::{self, Block, Reader};

pub(super) const CLIENT: &str = "client1";
/// In the order of their addresses.
const NAMES: [&str; 7] = ["moose1", "moose2", "moose3", "store1", CLIENT, "moose4", "store2"];
/// Gives a machine four disks, and mounts two.
const FIT_DISKS: &str = "for disk in disk1 disk2 disk3 disk4; do
                             mkdir /mnt/$disk; echo /media/$disk /mnt/$disk none bind,nofail >>/etc/fstab
                         done
                         mount /mnt/disk1; mount /mnt/disk2";
/// Lets the next boot mount exactly the disks that are mounted now.
const KEEP_DISKS: &str = r#"sed -i s/,noauto// /etc/fstab
                            for disk in disk1 disk2 disk3 disk4; do
                                mountpoint -q /mnt/$disk || sed -i "/$disk/s/$/,noauto/" /etc/fstab
                            done"#;

pub(super) struct Site<'a> {
    context: &'a Context,
    pub(super) machines: Machines,
    reader: Reader,
    /// The first three parts of every address.
    network: &'static str,
}

impl<'a> Site<'a> {
    /// Builds the package. There is no machine yet.
    pub(super) fn new(context: &'a Context) -> Result<Self> {
        let machines = Machines::new(context)?;
        Dist::new(&context.root, &context.binary, &machines.share(), Compression::Least)?.deb()?;
        Ok(Self { context, machines, reader: Reader::new("procedures"), network: "10.0.0" })
    }

    pub(super) fn has_systemd(&self) -> bool {
        self.context.full
    }

    /// Destroys all machines, and returns to the first network.
    pub(super) fn clear(&mut self) -> Result<()> {
        let names: Vec<String> = self.machines.names().map(str::to_owned).collect();
        for name in names {
            self.machines.destroy(&name)?;
        }
        self.move_to_network("10.0.0")
    }

    /// Boots blank machines, and installs the package.
    pub(super) fn provide(&mut self, names: &[&str]) -> Result<()> {
        for name in names {
            let machine =
                self.machines.add(name, number(name)?, self.context.scale(Init::Script, Init::Systemd))?;
            machine.run(INSTALL)?;
            if name.starts_with("store") {
                machine.run(FIT_DISKS)?;
            }
            self.set_address(name, number(name)?)?;
        }
        Ok(())
    }

    pub(super) fn set_address(&self, name: &str, number: u8) -> Result<()> {
        self.run(
            name,
            &format!("ip address flush dev eth0; ip address add {}.{number}/24 dev eth0", self.network),
        )
    }

    pub(super) fn move_to_network(&mut self, network: &'static str) -> Result<()> {
        self.network = network;
        self.machines.names().try_for_each(|name| self.set_address(name, number(name)?))
    }

    /// Reboots all machines. The client stops first, while it can still save its data.
    pub(super) fn reboot(&mut self) -> Result<()> {
        println!("procedures: reboot");
        let mut names: Vec<_> = NAMES.into_iter().filter(|name| self.machines.get(name).is_ok()).collect();
        names.sort_by_key(|name| *name != CLIENT);
        names.iter().try_for_each(|name| self.run(name, KEEP_DISKS))?;
        self.machines.reboot(&names)?;
        self.machines.wait_for(CLIENT, "systemctl is-active mnt-mooseng.mount")?;
        // Only systemd starts this service, and only after an hour.
        self.run(CLIENT, "systemctl is-active mooseng-renew.timer; systemctl start mooseng-renew.service")
    }

    pub(super) fn run(&self, name: &str, script: &str) -> Result<()> {
        self.machines.run(name, script).map(drop)
    }

    /// Returns the blocks of a section that has other work between them.
    pub(super) fn blocks<const COUNT: usize>(&self, page: &str, heading: &str) -> Result<[Block; COUNT]> {
        let blocks = manual::blocks(&self.context.root, page, heading)?;
        blocks.try_into().map_err(|_| anyhow!("{page} should have {COUNT} blocks under {heading:?}"))
    }

    pub(super) fn follow(&mut self, block: &Block) -> Result<()> {
        self.reader.follow(&self.machines, block)
    }

    /// Follows a block that the manual shows for one host, but prescribes for several.
    pub(super) fn follow_on(&mut self, host: &str, block: &Block) -> Result<()> {
        self.reader.follow(&self.machines, &manual::on_machine(host, block))
    }

    pub(super) fn follow_section(&mut self, page: &str, heading: &str) -> Result<()> {
        manual::blocks(&self.context.root, page, heading)?.iter().try_for_each(|block| self.follow(block))
    }
}

fn number(name: &str) -> Result<u8> {
    (1..).zip(NAMES).find_map(|(number, it)| (it == name).then_some(number)).context("unknown machine")
}
