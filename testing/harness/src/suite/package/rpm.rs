//! Installs, upgrades and removes the RPM with `rpm`, and compares it with the Debian package.

use anyhow::Result;

use super::{check_files, check_units};
use crate::suite::machines::{INSTALL, Machine};

/// Describes each file of the package whose list is on standard input.
const DESCRIBE: &str = r"sort | while read -r path; do
                             find $path -maxdepth 0 ! -type d -printf '%p %y %m %u:%g %l\n'
                             find $path -maxdepth 0 -type f -exec sha256sum {} +
                         done
                         getent passwd mooseng mooseng-s3 | cut -d: -f1,5-
                         stat -c '%n %a %U:%G' /etc/mooseng /var/lib/mooseng";
/// The tags of a package that stands for the programs and libraries that the machine has.
const BASE_SYSTEM: &str = "Provides: /bin/sh, /usr/sbin/useradd, coreutils, findutils, fuse3, grep, sed, rtld(GNU_HASH)
$(for library in libc.so.6 libdl.so.2 libm.so.6 libpthread.so.0 librt.so.1 libgcc_s.so.1 ld-linux-x86-64.so.2; do
    /usr/lib/rpm/elfdeps --provides $(readlink -f /usr/lib/*-linux-gnu/$library)
done | sed 's/^/Provides: /')";

/// Returns what the Debian package has installed on a blank machine.
pub(super) fn install_deb(machine: &Machine) -> Result<String> {
    machine.run(INSTALL)?;
    machine.run(&format!("dpkg --listfiles mooseng | {DESCRIBE}"))
}

/// The machine's programs come from dpkg, so rpm needs a record of them to check a package's requirements.
pub(in crate::suite) fn record_base_system(machine: &Machine) -> Result<()> {
    install_stub(machine, "base-system", BASE_SYSTEM)
}

/// Installs a package without files.
pub(super) fn install_stub(machine: &Machine, name: &str, tags: &str) -> Result<()> {
    machine.run(&format!(
        "cat >stub.spec <<END\n\
         Name: {name}\nVersion: 1\nRelease: 1\nLicense: none\nSummary: none\n{tags}\n%description\n%files\n\
         END\n\
         rpmbuild -bb --quiet --define '_topdir /run/stubs' stub.spec
         rpm --install /run/stubs/RPMS/*/{name}-1-1.*.rpm"
    ))?;
    Ok(())
}

/// `/share` has the revisions 1 and 2, and `from_deb` is the result of [`install_deb`].
pub(super) fn check(machine: &Machine, from_deb: &str) -> Result<()> {
    println!("package: install the RPM");
    machine.refuses("rpm --install /share/*-1.*.rpm", 1, "fuse3 is needed")?;
    record_base_system(machine)?;
    machine.run("rpm --install /share/*-1.*.rpm; rpm --verify mooseng")?;
    machine.expect(&format!("rpm --query --list mooseng | {DESCRIBE}"), from_deb)?;
    check_files(machine, "/usr")?;
    machine.run("mooseng cluster init --copies 1 && systemctl start mooseng-web.service")?;
    check_units(machine, "/usr")?;
    machine.run("mkdir /mnt/all; mount -t mooseng :/ /mnt/all; cp /usr/bin/rpm /mnt/all")?;

    println!("package: upgrade the RPM");
    let daemons = machine.run("pgrep -u mooseng")?;
    machine.run("echo '# edited' >>/etc/logrotate.d/mooseng; rpm --upgrade /share/*-2.*.rpm")?;
    machine.expect("rpm --query --queryformat '%{RELEASE}' mooseng", "2")?;
    machine.expect("pgrep -u mooseng", &daemons)?;
    machine.expect("tail -n 1 /etc/logrotate.d/mooseng", "# edited")?;
    machine
        .run("systemctl is-enabled mooseng-master.service; cmp /usr/bin/rpm /mnt/all/rpm; umount /mnt/all")?;

    println!("package: remove the RPM, and install it again");
    machine.run("rpm --erase mooseng; ! pgrep -u mooseng")?;
    machine.expect("find /usr -name '*mooseng*'", "")?;
    machine.run("rpm --install /share/*-2.*.rpm; systemctl is-enabled mooseng-master.service")?;
    machine.run("systemctl start mooseng-master.service mooseng-chunkserver.service")?;
    machine.run("mount -t mooseng :/ /mnt/all; cmp /usr/bin/rpm /mnt/all/rpm; umount /mnt/all")?;
    Ok(())
}
