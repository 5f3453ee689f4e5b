//! Runs every command that calls the cluster over both transports. The commands come from `--help`, so a new one fails
//! the suite until it is listed here.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use super::compare::{Values, differences, values};
use super::{Context, LIMIT, disk};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::{shell, status, wait};

/// How often a script runs before a difference counts. A value may change and change back between three runs. One that
/// is drawn from two at random, as by `class explain`, does so in every fourth attempt.
const ATTEMPTS: usize = 12;

/// The commands that make no administrative call, always use frames, set up a machine, or do not end.
const EXEMPT: &[&str] = &[
    "up",
    "bench",
    "clone",
    "remove",
    "import",
    "snapshot diff",
    "snapshot restore",
    "backup restore",
    "link",
    "sync",
    "umount",
    "trace",
    "mount",
    "cert show",
    "cluster restore-policy",
    "grpc",
    "daemon",
    "csi",
    "completions",
    "man",
    "health explain",
    "cluster recover",
    "cluster init",
    "cluster refresh",
    "disk add",
    "disk replace",
    "disk retire",
    "upgrade-mount",
    "host set-address",
    "host set-masters",
    "join",
    "network check",
    "web",
];

/// Each script leaves the cluster as it found it. A line is a `mooseng` command that must succeed, one that must end with
/// one of the exit codes before its `:`, or a shell command after `!`.
const SCRIPTS: &[&str] = &[
    "snapshot create / s
     snapshot remove / s
     snapshot list
     snapshot schedule",
    "quota set --user 4242 --bytes 1GiB
     quota list
     quota remove --user 4242",
    "limit set --client absent --bandwidth 1MiB/s
     limit list
     limit remove --client absent",
    "cluster status
     0,4: status
     0,4: health
     top --once
     1: host retire none --dry-run
     events --kind leader
     changes
     session list
     1: session evict 999999 --yes
     lock list
     1: lock break --inode 999999 --yes
     scrub status
     fsck
     chunk matrix
     chunk list --missing
     chunk show $CHUNK
     chunk quarantine list
     1: chunk quarantine restore --server chunkserver-1 $CHUNK
     server list
     disk list
     disk show chunkserver-1 $DISK
     balance status",
    "config set backup_keep 1
     backup create
     backup create $TMP/backup --force
     backup list
     backup verify
     config set backup_keep default",
    "file info $MNT/file
     file check $MNT/file
     file du $MNT/file
     du $MNT/file
     file repair $MNT/file --dry-run
     class explain $MNT/file",
    "class create three --keep 3
     class change three --description thrice
     class show three
     class list
     class export
     class import $TMP/classes --dry-run
     file class $MNT/empty --set three
     1: class remove three
     file class $MNT/empty --set default
     class remove three",
    "config set balance_percent 9%
     config get balance_percent
     config diff
     config list
     1: config set balance_percent 900%
     balance stop
     balance start --percent 5",
    "scrub pause
     scrub resume
     scrub start chunkserver-1
     1: scrub start chunkserver-1 --disk /none
     disk readonly chunkserver-1 $DISK
     disk enable chunkserver-1 $DISK
     disk drain chunkserver-1 $DISK --dry-run
     disk remove chunkserver-1 $DISK --dry-run",
    "server maintenance chunkserver-3 --for 1h
     server maintenance chunkserver-3 --end
     server drain chunkserver-3 --dry-run
     1: server remove chunkserver-3",
    "class change default --trash-retention 1h
     ! echo text > $MNT/deleted && sync $MNT/deleted && rm $MNT/deleted && $MOOSENG sync $MNT
     trash list
     trash restore /deleted
     ! rm $MNT/deleted && $MOOSENG sync $MNT
     trash purge --all
     class change default --trash-retention 0",
    "1: cluster upgrade
     cluster restore-report
     cluster confirm-restore --yes
     cluster topology show
     cluster topology import $TMP/topology --dry-run
     1: cluster add-master master-1 --dry-run
     cluster remove-master master-2 --transfer --dry-run
     cluster transfer-leader --dry-run",
    "cluster token
     cluster token list
     1: cluster token revoke 0000000000000001
     cluster restart --rolling --dry-run
     ! rm -f $TMP/bundle.tar.gz
     debug bundle --output $TMP/bundle.tar.gz",
    "export create new / --output $TMP/export.pem --dry-run
     export list
     1: export change none --read-only
     1: export remove none --yes
     1: s3 key create --export none --user 0
     s3 key list
     1: s3 key revoke none
     export import /dev/null",
    "cell list
     cell show 0
     mirror status
     conflict list
     1: conflict resolve /none --keep current
     cell create /new-cell --dry-run
     1: mirror add /none --region east
     1: mirror set /none --region east --interval 1s
     1: mirror promote /none --region east
     1: mirror remove /none --region east
     1: cell add / --region east --dry-run
     1: cell remove 0",
    "tls status
     tls set required
     tls plaintext add --dry-run
     0,1: tls plaintext remove --dry-run
     key revoke server --dry-run --force
     0,1: key allow client
     cert list
     cert issue new --role client --output $TMP/new.pem --dry-run
     1: cert revoke none --yes
     cert ca show
     cert ca rotate --dry-run
     0,1: cert ca retire --dry-run",
    "region list
     region status
     1: region add east,west --tiebreaker north --rtt-max 5ms
     1: region remove east
     region prefer --none --dry-run
     region set --rtt-max 5ms --dry-run
     1: region failover east
     1: region failback east",
];

/// The cluster, and what the lines of a script refer to.
struct Runner<'a> {
    cluster: &'a Cluster,
    /// The commands, and whether each has `--json`.
    commands: BTreeMap<String, bool>,
    variables: Vec<(&'static str, String)>,
}

pub(super) fn agree(context: &Context, cluster: &Cluster) -> Result<()> {
    let runner = Runner::new(context, cluster)?;
    for name in runner.commands.keys() {
        let line = SCRIPTS
            .iter()
            .flat_map(|script| script.lines())
            .map(|line| parse(line).1)
            .find(|line| is(line, name));
        let line = line.with_context(|| format!("`mooseng {name}` is in neither SCRIPTS nor EXEMPT"))?;
        runner.uses_grpc(line)?;
    }
    SCRIPTS.iter().try_for_each(|script| runner.compare(script))?;
    println!("{} commands give the same results over both transports", runner.commands.len());
    Ok(())
}

/// Whether a command line runs the named command, or one below it.
fn is(line: &str, name: &str) -> bool {
    line.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Splits a line into the allowed exit codes and the command.
fn parse(line: &str) -> (&str, &str) {
    let line = line.trim();
    line.split_once(": ").unwrap_or(("0", line))
}

/// Adds the commands at and below `words` to `found`.
fn walk(cluster: &Cluster, words: &[&str], found: &mut BTreeMap<String, bool>) -> Result<()> {
    let name = words.join(" ");
    if EXEMPT.iter().any(|local| is(&name, local)) {
        return Ok(());
    }
    let help = shell::stdout(cluster.mooseng(words).arg("-h"))?;
    let mut below = crate::suite::cli::subcommands(&help);
    let mut usages =
        help.lines().skip_while(|line| !line.starts_with("Usage:")).take_while(|line| !line.is_empty());
    // Without a subcommand, `key` derives a key locally.
    if name != "key" && usages.any(|usage| !usage.contains("<COMMAND>")) {
        found.insert(name, help.contains("--json"));
    }
    below.try_for_each(|word| walk(cluster, &[words, &[word]].concat(), found))
}

impl<'a> Runner<'a> {
    fn new(context: &Context, cluster: &'a Cluster) -> Result<Self> {
        let mut runner = Self { cluster, commands: BTreeMap::new(), variables: Vec::new() };
        walk(cluster, &[], &mut runner.commands)?;
        status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
        runner.variables = vec![
            ("$MOOSENG", context.binary.display().to_string()),
            ("$MNT", cluster.mount_point().display().to_string()),
            ("$TMP", context.scratch.display().to_string()),
            ("$DATA", cluster.data().display().to_string()),
            ("$DISK", disk(cluster, 1)),
        ];
        runner.shell("head -c 1000000 /dev/urandom > $MNT/file && touch $MNT/empty && $MOOSENG sync $MNT")?;
        runner.shell(
            "$MOOSENG --data $DATA class export > $TMP/classes && echo '10.0.0.0/24 1' > $TMP/topology",
        )?;
        wait::until(LIMIT, "the chunk to be counted", || {
            Ok(Chunks::query(cluster).is_ok_and(|it| it.is_healed()))
        })?;
        let info = shell::stdout(&mut runner.command("frames", "file info $MNT/file"))?;
        let info: serde_json::Value = serde_json::from_str(&info)?;
        let chunk = info["chunks"][0]["chunk"].as_u64().with_context(|| format!("no chunk in {info}"))?;
        runner.variables.push(("$CHUNK", chunk.to_string()));
        Ok(runner)
    }

    fn expand(&self, text: &str) -> String {
        self.variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }

    fn shell(&self, line: &str) -> Result<()> {
        shell::stdout_within(Command::new("sh").arg("-c").arg(self.expand(line)), LIMIT).map(drop)
    }

    fn command(&self, transport: &str, line: &str) -> Command {
        let mut command = self.cluster.mooseng(&[]);
        command.env("MOOSENG_TRANSPORT", transport).args(line.split(' ').map(|word| self.expand(word)));
        if self.commands.iter().any(|(name, has_json)| *has_json && is(line, name)) {
            command.arg("--json");
        }
        command
    }

    /// Only this transport verifies the server separately, so the error for a wrong key proves the transport as well as the refusal.
    fn uses_grpc(&self, line: &str) -> Result<()> {
        let mut command = self.command("grpc", line);
        let done =
            shell::finish(command.arg("--key-file").arg(self.cluster.data().join("client.key")), LIMIT)?;
        let output = done.stdout + &done.stderr;
        // A bundle is written even if nothing replies.
        let has_failed = !done.status.success() || is(line, "debug bundle");
        ensure!(has_failed && output.contains("verify the server before a gRPC call"), "{line}: {output}");
        Ok(())
    }

    fn run(&self, transport: &str, script: &str) -> Result<Values> {
        let mut all = Values::new();
        for (number, (codes, line)) in script.lines().map(parse).enumerate() {
            if let Some(line) = line.strip_prefix("! ") {
                self.shell(line)?;
                continue;
            }
            let done = shell::finish(&mut self.command(transport, line), LIMIT)?;
            let code = done.status.code().unwrap_or(-1).to_string();
            let is_allowed = codes.split(',').any(|allowed| allowed == code);
            ensure!(is_allowed, "{line} over {transport}: {}\n{}{}", done.status, done.stdout, done.stderr);
            all.extend(values(&format!("{number} {line}: output"), &done.stdout));
            all.insert(format!("{number} {line}: exit code"), code);
        }
        Ok(all)
    }

    fn compare(&self, script: &str) -> Result<()> {
        let mut before = self.run("frames", script)?;
        let mut suspects: Option<BTreeSet<String>> = None;
        let mut report = String::new();
        for _ in 0..ATTEMPTS {
            let (between, after) = (self.run("grpc", script)?, self.run("frames", script)?);
            let mut found = differences(&before, &between, &after);
            found.retain(|path| suspects.as_ref().is_none_or(|earlier| earlier.contains(path)));
            if found.is_empty() {
                return Ok(());
            }
            let describe = |path| {
                format!("\n{path}: {:?} over frames, {:?} over gRPC", after.get(path), between.get(path))
            };
            report = found.iter().map(describe).collect();
            (before, suspects) = (after, Some(found));
        }
        bail!("the transports give different results:{report}")
    }
}
