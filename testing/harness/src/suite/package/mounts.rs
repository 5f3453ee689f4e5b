//! Every way to mount an installed cluster, and to unmount it.

use anyhow::Result;

use crate::suite::machines::Machine;

/// Runs the rest of the line as an ordinary user.
const AS_USER: &str = "setpriv --reuid=ann --regid=ann --init-groups env -C /mnt/ann";
const READ_ONLY: &str = "Read-only file system";

/// Leaves an fstab line for `/mnt/all`, and a copy of `/run/sample` in the cluster's root.
pub(super) fn check(machine: &Machine) -> Result<()> {
    machine.run("mkdir /mnt/all /mnt/sub /mnt/other; head -c 3000000 /dev/urandom >/run/sample")?;
    for (name, case) in [
        ("fstab", fstab as fn(&Machine) -> Result<()>),
        ("failures", failures),
        ("subdirectory", subdirectory),
        ("read-only", read_only),
        ("ordinary user", ordinary_user),
        ("umount", umount),
        ("late masters", late_masters),
    ] {
        println!("package: {name}");
        case(machine)?;
    }
    machine.until("! pgrep -f '^mooseng-mount'")
}

fn fstab(machine: &Machine) -> Result<()> {
    machine.run("echo 'localhost:/ /mnt/all mooseng defaults,_netdev,nofail,threads=2 0 0' >/etc/fstab")?;
    machine.run("mount -a; mount -a")?;
    machine.expect("findmnt -nro SOURCE,FSTYPE /mnt/all", "localhost:/ fuse.mooseng")?;
    machine.run("cp /run/sample /mnt/all; mkdir -p /mnt/all/projects/a /mnt/all/ann")?;
    machine.run("grep -q mounted /var/log/mooseng/mount-mnt-all.log").map(drop)
}

fn failures(machine: &Machine) -> Result<()> {
    for (arguments, code, message) in [
        ("localhost:/absent /mnt/sub", 1, "does not exist"),
        ("localhost:/sample /mnt/sub", 1, "not a directory"),
        ("localhost /mnt/absent", 1, "mkdir -p"),
        ("localhost /mnt/all", 1, "localhost:/ is mounted there"),
        ("localhost/projects /mnt/sub", 2, "MASTERS:/SUBDIR"),
        ("localhost /mnt/sub -o thredas=2", 2, "thredas"),
        ("localhost /mnt/sub -o client_key_file=/absent", 2, "/absent"),
    ] {
        machine.refuses(&format!("mooseng mount {arguments}"), code, message)?;
    }
    machine.refuses("mount -t mooseng localhost:/absent /mnt/sub", 32, "does not exist")?;
    machine.refuses("mount -t mooseng -o thredas=2 localhost /mnt/sub", 1, "thredas")?;
    machine.expect("findmnt -nro TARGET -t fuse.mooseng", "/mnt/all")
}

fn subdirectory(machine: &Machine) -> Result<()> {
    machine.run("cd /mnt; mooseng mount localhost:/projects/a sub")?;
    machine.expect("findmnt -nro SOURCE /mnt/sub", "localhost:/projects/a")?;
    machine.expect("cd /mnt/sub; mkdir d; echo one >d/f; mv d/f g; cat /mnt/all/projects/a/g", "one")?;
    machine.expect("cd /mnt/sub/d; ls ..; ls ../..", "d\ng\nall\nother\nsub")?;
    machine.run("test $(stat -c %i /mnt/sub) = $(stat -c %i /mnt/all/projects/a)")?;
    // The kernel has cached the root's names, a missing name and its mode, which another mount now changes.
    let listed = "cd /mnt/sub; ls; test -e h && echo found; stat -c %a .";
    machine.expect(listed, "d\ng\n755")?;
    machine.run("cd /mnt/all/projects/a; mv g h; chmod 750 .")?;
    machine.expect(listed, "d\nh\nfound\n750")?;
    machine.run("cp /run/sample /mnt/sub/d/big; mooseng sync /mnt/sub/d")?;
    machine.run("cd /mnt/sub; mooseng file info d/big; mooseng file check .; mooseng file du .")?;
    machine.expect("mv /mnt/all/projects/a /mnt/all/projects/b; cat /mnt/sub/h", "one")?;
    machine.expect("rm -r /mnt/all/projects/b; ls -A /mnt/sub 2>/dev/null || true", "")?;
    machine.refuses("touch /mnt/sub/new", 1, "/mnt/sub/new")?;
    machine.run("mooseng umount /mnt/sub; ! findmnt /mnt/sub").map(drop)
}

fn read_only(machine: &Machine) -> Result<()> {
    machine.run("mount -t mooseng -o ro,noexec localhost /mnt/other; cmp /run/sample /mnt/other/sample")?;
    machine.expect("findmnt -nro VFS-OPTIONS /mnt/other", "ro,nosuid,nodev,noexec,noatime")?;
    machine.refuses("touch /mnt/other/new", 1, READ_ONLY)?;
    machine.refuses("mount -o remount,rw /mnt/other", 1, "unmount it and mount again")?;
    // The daemon refuses changes too, whatever the kernel's flag says.
    machine.run("mount --internal-only -o remount,rw /mnt/other; cd /mnt/other; mooseng sync .")?;
    for change in [
        "touch new",
        "mkdir new",
        "rm sample",
        "mv sample new",
        "chmod 0 sample",
        "tee -a sample </run/sample >/dev/null",
    ] {
        machine.refuses(&format!("cd /mnt/other; {change}"), 1, READ_ONLY)?;
    }
    machine.run("umount /mnt/other; cmp /run/sample /mnt/all/sample").map(drop)
}

fn ordinary_user(machine: &Machine) -> Result<()> {
    machine.run("useradd -U -m -d /mnt/ann ann; chown ann /mnt/all/ann")?;
    machine.run(&format!("{AS_USER} mkdir -p files .config/mooseng"))?;
    machine.refuses(&format!("{AS_USER} mooseng mount localhost:/ann files"), 2, "client.key")?;
    machine.run("install -o ann -m 600 /etc/mooseng/client.key /mnt/ann/.config/mooseng")?;
    machine.run("echo 'localhost:/ann /mnt/ann/files mooseng user,noauto 0 0' >>/etc/fstab")?;
    for (mount, unmount) in [
        ("mooseng mount localhost:/ann files", format!("{AS_USER} mooseng umount files")),
        ("mount /mnt/ann/files", format!("{AS_USER} umount /mnt/ann/files")),
        ("mooseng mount localhost:/ann files", "umount -c /mnt/ann/files".into()),
    ] {
        machine.run(&format!("{AS_USER} {mount}; {AS_USER} cp /run/sample files"))?;
        if crate::suite::surviving_mount::can_resend() {
            machine.run(&format!("{AS_USER} mooseng upgrade-mount files; mooseng upgrade-mount --all"))?;
        }
        machine.expect("findmnt -nro SOURCE,FSTYPE /mnt/ann/files", "localhost:/ann fuse.mooseng")?;
        machine.run(&format!("{unmount}; ! findmnt /mnt/ann/files"))?;
        machine.run("cmp /run/sample /mnt/all/ann/sample; rm /mnt/all/ann/sample")?;
    }
    machine.run("grep -q mounted /mnt/ann/.local/state/mooseng/*.log").map(drop)
}

fn umount(machine: &Machine) -> Result<()> {
    let daemon = "$(pgrep -f '^mooseng-mount.* /mnt/other$')";
    // These delays keep a small file in the daemon's memory, so only a sync saves it before the kill.
    let options = "-o close_delay_ms=500,name_delay_ms=500,dirty_expire_ms=1h";
    for (name, mount) in [("one", "mooseng mount"), ("two", "mount -t mooseng localhost")] {
        machine.until("! pgrep -f '^mooseng-mount.* /mnt/other$'")?;
        machine.run(&format!("{mount} /mnt/other {options}"))?;
        machine.refuses("cd /mnt/other; umount /mnt/other", 32, "fuser -vm")?;
        machine
            .run(&format!("echo kept >/mnt/other/{name}; umount /mnt/other; kill -KILL {daemon} || true"))?;
        machine.expect(&format!("cat /mnt/all/{name}"), "kept")?;
    }
    machine.run("mooseng mount /mnt/other; cd /mnt/other; umount -l /mnt/other; ! findmnt /mnt/other")?;
    machine.until("! pgrep -f '^mooseng-mount.* /mnt/other$'")?;
    machine.run("umount /mnt/all")?;
    machine
        .run(&format!(
            "mooseng mount /mnt/other; kill -KILL {daemon}; umount /mnt/other; ! findmnt /mnt/other"
        ))
        .map(drop)
}

/// A `_netdev` mount waits for a cluster that boots after it; any other reports the failure.
fn late_masters(machine: &Machine) -> Result<()> {
    machine.run("systemctl stop mooseng-master.service")?;
    machine.run("mount /mnt/all 2>/run/late.log; grep -q 'no leader' /run/late.log")?;
    machine.run("(set +e; cmp /run/sample /mnt/all/sample; echo $? >/run/compared) >/dev/null 2>&1 &")?;
    machine.refuses("mooseng mount localhost /mnt/sub", 3, "start the masters")?;
    machine.run("test ! -e /run/compared; systemctl start mooseng-master.service")?;
    machine.until("test -s /run/compared")?;
    machine.expect("cat /run/compared; umount /mnt/all", "0")
}
