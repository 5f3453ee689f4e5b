//! Compares a mount with a local file system for root in a user namespace.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Result;

use super::{compare, sh};
use crate::cluster::Cluster;
use crate::wait;

/// The id that the container's root has outside.
const FIRST_ID: u32 = 100_000;

/// Each line runs as root of the container.
const SCRIPT: &str = r"
mkdir -p src/d; cd src; for f in u g x both d/f; do echo 1 >$f; done; chown -R 7:8 .; chmod 4755 u; chmod 2755 g . d; chmod 2644 x; chmod 6711 both
cd src; setfacl -m u:9:r x g; setfacl -d -m g:9:rx d; stat -c %n:%a:%u:%g . * d/f
cp -a src copied; cd copied; stat -c %n:%a:%u:%g . * d/f
mkdir untarred; tar -C src --acls -cf t.tar . && tar -C untarred --acls -xpf t.tar; cd untarred; stat -c %n:%a:%u:%g . * d/f
rsync -aA src/ rsynced/; cd rsynced; stat -c %n:%a:%u:%g . * d/f
cd copied; chown 9 u g both; stat -c %n:%a:%u:%g u g both
cd untarred; echo 2 >>u; truncate -s 1 g; fallocate -l 99 both; stat -c %n:%a u g both
cd src; touch d/new; mkdir d/dir; ln -s f d/link; stat -c %n:%a:%u:%g d/new d/dir d/link
cd src; chattr +i u; setfattr -n trusted.k -v 1 u; setfattr -n user.k -v 1 u; getfattr -d -m - u
mkdir -m 1777 sticky; cd sticky; for u in 7 9; do setpriv --reuid $u --regid $u --clear-groups touch $u $u.new; done; stat -c %n:%u *
cd sticky; for f in 7 9; do setpriv --reuid 7 --regid 7 --clear-groups mv -f $f.new $f; done; ls; rm 9
";

/// A process that holds a user namespace.
struct Container(Child);

impl Container {
    fn start() -> Result<Self> {
        let container = Self(Command::new("unshare").args(["--user", "cat"]).stdin(Stdio::piped()).spawn()?);
        let (own, process) = (fs::read_link("/proc/self/ns/user")?, format!("/proc/{}", container.0.id()));
        wait::until(Duration::from_secs(30), "a user namespace", || {
            Ok(fs::read_link(format!("{process}/ns/user"))? != own)
        })?;
        for table in ["uid_map", "gid_map"] {
            fs::write(format!("{process}/{table}"), format!("0 {FIRST_ID} 65536"))?;
        }
        Ok(container)
    }

    /// Runs the script in a directory of the container's root, and returns each line with its output.
    fn transcript(&self, top: &Path) -> Result<Vec<String>> {
        let run = |line: &str| {
            let script =
                format!("nsenter --user --target {} sh -c '{line}' 2>&1 || echo \"status $?\"", self.0.id());
            Ok(format!("$ {line}\n{}", sh(top, &script)?))
        };
        SCRIPT.lines().filter(|line| !line.is_empty()).map(run).collect()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

pub(super) fn run(cluster: &Cluster, local: &Path) -> Result<()> {
    let container = Container::start()?;
    let tops = [cluster.mount_point(), local].map(|top| top.join("container"));
    for top in &tops {
        fs::create_dir(top)?;
        chown(top, Some(FIRST_ID), Some(FIRST_ID))?;
    }
    compare(&container.transcript(&tops[0])?, &container.transcript(&tops[1])?, &tops[0])?;
    println!("acl: root in a user namespace behaves as on a local file system");
    Ok(())
}
