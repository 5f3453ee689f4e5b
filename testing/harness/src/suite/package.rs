//! Installs the release files as an administrator would, starts a cluster from the units, and mounts it.

mod mounts;
pub(super) mod rpm;
mod updatedb;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::machines::{INSTALL, Init, Machine, Machines};
use super::{Context, Outcome, minutes, source_tree};
use crate::cluster::{Cluster, Options};
use crate::dist::{Compression, Dist, FIRST_REVISION};
use crate::{cargo, shell};

/// The packages have no profile. With the same quick one, all builds from source share their dependencies.
const QUICK_PROFILE: [(&str, &str); 5] = [
    ("CARGO_PROFILE_DEV_OPT_LEVEL", "0"),
    ("CARGO_PROFILE_DEV_DEBUG", "false"),
    ("CARGO_PROFILE_DEV_LTO", "off"),
    ("CARGO_PROFILE_DEV_CODEGEN_UNITS", "32"),
    ("CARGO_PROFILE_DEV_INCREMENTAL", "false"),
];

/// Whether it runs more than the first step.
fn is_long(context: &Context) -> bool {
    context.full || !context.steps.is_empty()
}

pub(super) fn limit(context: &Context) -> Duration {
    minutes(if is_long(context) { 90 } else { 10 })
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if let Some(reason) = Machines::obstacle() {
        return Ok(Outcome::Skipped(reason));
    }
    let is_selected = context.step_filter(&["deb", "rpm", "source"])?;
    let runs = |step: &str| is_selected(step) && (is_long(context) || step == "deb");
    let mut machines = Machines::new(context)?;
    let dist = Dist::new(&context.root, &context.binary, &machines.share(), Compression::Least)?;
    dist.deb()?;
    if runs("deb") {
        check_deb(&dist, &mut machines)?;
    }
    if runs("rpm") {
        check_rpm(&dist, &mut machines).with_context(|| machines.log_tails())?;
    }
    drop(machines);
    if runs("source") {
        build_from_source(context)?;
    }
    Ok(Outcome::Passed)
}

fn check_deb(dist: &Dist<'_>, machines: &mut Machines) -> Result<()> {
    dist.tarball()?;
    let machine = machines.add("moose1", 1, Init::Script)?;
    // Without a network, the daemons listen on localhost.
    machine.run("ip address flush dev eth0")?;
    use_packages(machine).with_context(|| machine.log_tails())
}

/// Compares the RPM with the Debian package, and installs both beside `updatedb`.
fn check_rpm(dist: &Dist<'_>, machines: &mut Machines) -> Result<()> {
    dist.rpm(FIRST_REVISION)?;
    dist.rpm(FIRST_REVISION + 1)?;
    updatedb::download(&machines.share())?;
    let from_deb = rpm::install_deb(machines.add("moose1", 1, Init::Script)?)?;
    // rpm resets PATH, so its scripts would not find the stand-in for `systemctl`.
    let machine = machines.add("moose1", 1, Init::Systemd)?;
    rpm::check(machine, &from_deb)?;
    updatedb::check_rpm(machine)?;
    updatedb::check_deb(machines.add("moose1", 1, Init::Script)?)
}

fn use_packages(machine: &Machine) -> Result<()> {
    println!("package: install the .deb");
    machine.run(INSTALL)?;
    check_files(machine, "/usr")?;
    machine.run("mooseng cluster init --copies 1 && systemctl start mooseng-web.service")?;
    check_units(machine, "/usr")?;
    mounts::check(machine)?;

    println!("package: replace it with the tarball");
    machine.run("tar -xf /share/*.tar.gz")?;
    machine.refuses("./mooseng-*/install.sh", 1, "remove it first")?;
    machine.refuses("./mooseng-*/install.sh --remove", 1, "remove it first")?;
    machine.run("dpkg --no-triggers --purge mooseng")?;
    machine.run("! test -e /usr/bin/mooseng && ! test -L /sbin/mount.mooseng && ! pgrep -u mooseng")?;
    machine.run("./mooseng-*/install.sh")?;
    check_files(machine, "/usr/local")?;
    machine
        .run("systemctl is-enabled mooseng-master.service && ! systemctl is-enabled mooseng-web.service")?;
    machine.run("systemctl start mooseng-master.service mooseng-chunkserver.service mooseng-web.service")?;
    check_units(machine, "/usr/local")?;
    machine.run("mount -a -t mooseng && cmp /run/sample /mnt/all/sample && umount /mnt/all")?;
    machine.expect(&format!("({INSTALL}) 2>&1 | grep -c 'hides this package'"), "1")?;
    machine.run("dpkg --no-triggers --purge mooseng")?;
    machine.run("./mooseng-*/install.sh --remove")?;
    machine.expect("find /usr/local /sbin/ -name '*mooseng*'", "")?;
    machine.run("test -s /etc/mooseng/cluster.key -a -s /etc/mooseng/client.pem -a -s /var/lib/mooseng/master/node.pem").map(drop)
}

fn check_files(machine: &Machine, prefix: &str) -> Result<()> {
    for name in ["mooseng-master", "mooseng-chunkserver", "mooseng-mount", "mount.mooseng", "umount.mooseng"]
    {
        machine.expect(
            &format!("{name} --version | grep '(commit .*, format version [0-9]*)' | cut -d' ' -f1"),
            name,
        )?;
        machine.expect(&format!("readlink -f $(command -v {name})"), &format!("{prefix}/bin/mooseng"))?;
        machine.run(&format!("zgrep -q OPTIONS {prefix}/share/man/man8/{name}.8.gz"))?;
    }
    let script = format!(
        "cd {prefix}/share
         zgrep -q config man/man1/mooseng-mount.1.gz
         test -s man/man1/mooseng.1.gz -a -s man/man1/mooseng-cluster-init.1.gz -a -s man/man1/mooseng-web.1.gz
         test -s zsh/site-functions/_mooseng -a -s fish/vendor_completions.d/mooseng.fish
         grep -q '^subtle .*BSD-3-Clause' doc/mooseng/THIRD-PARTY-NOTICES
         grep -q 'Redistributions in binary form' doc/mooseng/THIRD-PARTY-NOTICES
         nm ../bin/mooseng 2>&1 | grep -q 'no symbols'
         test -s doc/mooseng/examples/mooseng-master.toml
         test -s mooseng/prometheus/alerts.yml -a -s mooseng/grafana/mooseng.json
         runbooks=$(grep -o 'doc/mooseng/[^#]*' mooseng/prometheus/alerts.yml)
         ls $runbooks doc/mooseng/SECURITY.md >/dev/null
         bash -c '. bash-completion/completions/mooseng; COMP_WORDS=(mooseng umo); COMP_CWORD=1
                  _mooseng mooseng umo mooseng; echo $COMPREPLY'"
    );
    machine.expect(&script, "umount")?;
    machine.expect(
        &format!(
            "systemd-analyze verify --man=no {prefix}/lib/systemd/system/mooseng-* 2>&1 | sed -n /mooseng/p"
        ),
        "",
    )
}

/// Checks that the three services run as their user, from their units' command lines.
fn check_units(machine: &Machine, prefix: &str) -> Result<()> {
    machine.until("mooseng health && ss -Hltn 'sport = 9414' | grep -q .")?;
    let expected = format!(
        "{prefix}/bin/mooseng web\n\
         {prefix}/bin/mooseng-chunkserver --config /etc/mooseng/chunkserver.toml\n\
         {prefix}/bin/mooseng-master --config /etc/mooseng/master.toml"
    );
    machine.expect("ps -u mooseng -ww -o args= | sort", &expected)
}

/// Verifies every crate's package. Then installs the program as the manual says, from a git URL and from the packages.
fn build_from_source(context: &Context) -> Result<()> {
    let root = &context.root;
    let scratch = std::path::absolute(&context.scratch)?;
    // Cargo caches the packed crates by version and target directory, so a reused one would verify against old sources.
    let target = scratch.join("target").display().to_string();
    let mut package = cargo::command(root, &["package", "--workspace", "--locked", "--allow-dirty"]);
    shell::visible(package.arg("--target-dir").arg(&target).envs(QUICK_PROFILE), cargo::BUILD_LIMIT)?;
    let page = std::fs::read_to_string(root.join("docs/packages.md"))?;
    let arguments = page.lines().find_map(|line| line.strip_prefix("cargo install "));
    let arguments = arguments.context("docs/packages.md has no `cargo install` line")?;
    let from_git =
        ["--git", &format!("file://{}", root.display()), "mooseng-cli", "--locked"].map(str::to_owned);
    let sources = [
        ("checkout", arguments.split_whitespace().map(str::to_owned).collect()),
        ("git", from_git.to_vec()),
        ("packages", from_packages(&Path::new(&target).join("package"))?),
    ];
    for (name, source) in sources {
        println!("package: cargo install from the {name}");
        let (mut install, prefix) = (cargo::command(root, &["install", "--debug"]), scratch.join(name));
        install.args(source).arg("--root").arg(&prefix).envs(QUICK_PROFILE);
        shell::visible(install.arg("--target-dir").arg(&target), cargo::BUILD_LIMIT)?;
        shell::stdout(Command::new(prefix.join("bin/mooseng")).args(["daemon", "master", "--version"]))?;
    }
    let binary = scratch.join("git/bin/mooseng");
    source_tree::copy_through(root, &mut Cluster::start(&Options { binary, ..context.options() })?)
}

/// Returns the arguments that install from the unpacked crates in a directory, as if a registry had them.
fn from_packages(directory: &Path) -> Result<Vec<String>> {
    let mut arguments = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let (file_name, path) = (entry.file_name().display().to_string(), entry.path().display().to_string());
        match file_name.strip_suffix(concat!("-", env!("CARGO_PKG_VERSION"))) {
            Some("mooseng-cli") => arguments.extend(["--path".to_owned(), path]),
            Some(name) => arguments.push(format!("--config=patch.crates-io.{name}.path={path:?}")),
            None => {}
        }
    }
    ensure!(arguments.iter().any(|it| it == "--path"), "{} lacks mooseng-cli", directory.display());
    Ok(arguments)
}
