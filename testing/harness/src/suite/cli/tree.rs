//! Walks the command tree of `--help`, and runs every command with `--json`, with and without a leader.

use std::collections::BTreeSet;
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};

use self::Needs::{AllServers, Leader, Masters, Mount, NoJson, Nothing};
use super::{Context, Ran, mooseng};
use crate::cluster::Cluster;

/// What a command needs, which decides how it ends without a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Needs {
    /// It exits with 3.
    Leader,
    /// Any master tells it where the chunkservers are. It ends as it does with a leader.
    Masters,
    /// It tests every server, and exits with 4 for those that do not reply.
    AllServers,
    /// It contacts no master, and ends as it does with a leader.
    Nothing,
    /// It waits, like any program on a mount.
    Mount,
    /// It has no `--json`, and is not run.
    NoJson,
}

/// Every command, with arguments that leave the cluster as it was, and its exit code with a leader.
const COMMANDS: &[(&str, &str, Needs, i32)] = &[
    ("backup create", "", Leader, 0),
    ("backup list", "", Masters, 0),
    ("backup restore", "--config SCRATCH/none.toml", Nothing, 2),
    ("backup verify", "EMPTY", Nothing, 1),
    ("balance start", "--dry-run", Leader, 0),
    ("balance status", "", Leader, 0),
    ("balance stop", "", Leader, 0),
    ("cell add", "/ --region east --dry-run", Leader, 1),
    ("cell create", "/new-cell --dry-run", Leader, 0),
    ("cell list", "", Masters, 0),
    ("cell remove", "0 --dry-run", Leader, 1),
    ("cell show", "0", Masters, 0),
    ("cert ca retire", "--dry-run", Leader, 0),
    ("cert ca rotate", "--dry-run", Leader, 0),
    ("cert ca show", "", Leader, 0),
    ("cert issue", "new --role client --output SCRATCH/new.pem", Leader, 0),
    ("cert list", "", Leader, 0),
    ("cert revoke", "none --dry-run", Leader, 1),
    ("cert show", "EMPTY", Nothing, 1),
    ("conflict list", "", Masters, 0),
    ("conflict resolve", "/none --keep current --dry-run", Leader, 1),
    ("mirror add", "/none --region east --dry-run", Leader, 1),
    ("mirror promote", "/none --region east --dry-run", Leader, 1),
    ("mirror remove", "/none --region east --dry-run", Leader, 1),
    ("mirror set", "/none --region east --interval 1s --dry-run", Leader, 1),
    ("mirror status", "", Masters, 0),
    ("changes", "", Leader, 0),
    ("chunk list", "--missing", Leader, 0),
    ("chunk matrix", "", Leader, 0),
    ("chunk quarantine list", "", Masters, 0),
    ("chunk quarantine restore", "0xffff --server chunkserver-1", Masters, 1),
    ("chunk show", "CHUNK", Leader, 0),
    ("class change", "one --priority 1 --dry-run", Leader, 0),
    ("class create", "new --keep 2 --dry-run", Leader, 0),
    ("class explain", "MOUNT/tree", Mount, 0),
    ("class export", "", Leader, 0),
    ("class import", "CLASSES --dry-run", Leader, 0),
    ("class list", "", Leader, 0),
    ("class remove", "one --dry-run", Leader, 1),
    ("class show", "one", Leader, 0),
    ("cluster add-master", "master-1 --dry-run", Leader, 1),
    ("cluster confirm-restore", "", Leader, 0),
    ("cluster init", "--role client", Nothing, 2),
    ("cluster recover", "--config SCRATCH/none.toml", Nothing, 2),
    ("cluster refresh", "", Leader, 1),
    ("cluster remove-master", "master-1 --transfer --dry-run", Leader, 0),
    ("cluster restart", "--rolling --dry-run --force", Leader, 0),
    ("cluster restore-policy", "EMPTY --to 127.0.0.1:1", Nothing, 1),
    ("cluster restore-report", "", Leader, 0),
    ("cluster status", "", Leader, 0),
    ("cluster token", "--ttl 1m", Leader, 0),
    ("cluster token list", "", Leader, 0),
    ("cluster token revoke", "0123456789abcdef", Leader, 1),
    ("cluster topology import", "EMPTY --dry-run", Leader, 0),
    ("cluster topology show", "", Leader, 0),
    ("cluster transfer-leader", "--dry-run", Leader, 0),
    ("cluster upgrade", "--dry-run", Leader, 1),
    ("completions", "", NoJson, 0),
    ("config diff", "", Leader, 0),
    ("config get", "balance", Leader, 0),
    ("config list", "", Leader, 0),
    ("config set", "balance default", Leader, 0),
    ("csi secret", "", NoJson, 0),
    ("daemon", "", NoJson, 0),
    ("debug bundle", "--output SCRATCH/bundle.tar.gz", Masters, 0),
    ("disk add", "DISK --config SCRATCH/none.toml", Nothing, 2),
    ("disk replace", "DISK --config SCRATCH/none.toml", Nothing, 2),
    ("disk retire", "DISK --config SCRATCH/none.toml", Nothing, 2),
    ("disk readonly", "chunkserver-1 DISK", Masters, 0),
    ("disk drain", "chunkserver-1 DISK --dry-run", Masters, 0),
    ("disk enable", "chunkserver-1 DISK", Masters, 0),
    ("disk list", "", Masters, 0),
    ("disk remove", "chunkserver-1 DISK --dry-run", Masters, 0),
    ("disk show", "chunkserver-1 DISK", Masters, 0),
    ("file check", "MOUNT/tree", Mount, 0),
    ("file class", "MOUNT/tree", Mount, 0),
    ("bench", "MOUNT --seconds 1 --size-mib 1", Mount, 0),
    ("du", "MOUNT/tree", Mount, 0),
    ("limit list", "", Leader, 0),
    ("limit remove", "--client absent --dry-run", Leader, 1),
    ("limit set", "--client absent --bandwidth 1MiB/s --dry-run", Leader, 0),
    ("quota list", "", Leader, 0),
    ("quota remove", "--user 7 --dry-run", Leader, 1),
    ("quota set", "/ --bytes 1TiB --dry-run", Leader, 0),
    ("import", "MOUNT/missing /copy", Mount, 1),
    ("clone", "MOUNT/tree MOUNT/tree", Mount, 1),
    ("remove", "MOUNT/missing --yes", Mount, 1),
    ("snapshot create", "/ --dry-run", Leader, 0),
    ("snapshot diff", "MOUNT/tree none", Mount, 1),
    ("snapshot list", "", Leader, 0),
    ("snapshot remove", "/ none", Leader, 1),
    ("snapshot restore", "MOUNT/tree none", Mount, 1),
    ("snapshot schedule", "", Leader, 0),
    ("file du", "MOUNT/tree", Mount, 0),
    ("file info", "MOUNT/tree/root", Mount, 0),
    ("file repair", "MOUNT/tree/root", Mount, 0),
    ("events", "", Leader, 0),
    ("trace", "SCRATCH", Nothing, 1),
    ("export change", "none --read-only", Leader, 1),
    ("export create", "new / --dry-run", Leader, 0),
    ("export import", "EMPTY --dry-run", Leader, 0),
    ("export list", "", Leader, 0),
    ("export remove", "none --dry-run", Leader, 1),
    ("fsck", "", Leader, 0),
    ("grpc token", "", Nothing, 0),
    ("health", "", Leader, 0),
    ("health explain", "NO_LEADER", Nothing, 0),
    ("host retire", "none --dry-run", Leader, 1),
    ("host set-address", "0.0.0.0", Nothing, 2),
    ("host set-masters", "a:b", Nothing, 2),
    ("join", "none --role client", Nothing, 2),
    ("key allow", "client --dry-run", Leader, 0),
    ("key revoke", "server --dry-run --force", Leader, 0),
    ("link cut", "east", Nothing, 1),
    ("link list", "", Nothing, 1),
    ("link restore", "", Nothing, 1),
    ("lock break", "--inode 999999 --dry-run", Leader, 1),
    ("lock list", "", Leader, 0),
    ("man", "", NoJson, 0),
    ("mount", "", NoJson, 0),
    ("network check", "--quick", AllServers, 0),
    ("region add", "east --rtt-max 10ms --dry-run", Leader, 0),
    ("region failback", "east", Leader, 1),
    ("region failover", "east", Leader, 1),
    ("region list", "", Leader, 0),
    ("region prefer", "--none --dry-run", Leader, 0),
    ("region remove", "east", Leader, 1),
    ("region set", "--rtt-max 10ms --dry-run", Leader, 0),
    ("region status", "", Leader, 0),
    ("s3 key create", "--export none --user 0", Leader, 1),
    ("s3 key list", "", Leader, 0),
    ("s3 key revoke", "none", Leader, 1),
    ("scrub pause", "", Masters, 0),
    ("scrub resume", "", Masters, 0),
    ("scrub start", "", Masters, 0),
    ("scrub status", "", Masters, 0),
    ("server drain", "chunkserver-1 --dry-run", Leader, 0),
    ("server list", "", Leader, 0),
    ("server maintenance", "chunkserver-1 --end", Leader, 0),
    ("server remove", "chunkserver-1", Leader, 1),
    ("session evict", "999999 --dry-run", Leader, 1),
    ("session list", "", Leader, 0),
    ("status", "", Leader, 0),
    ("sync", "MOUNT", Mount, 0),
    ("tls plaintext add", "--dry-run", Leader, 0),
    ("tls plaintext remove", "--dry-run", Leader, 1),
    ("tls set", "required --dry-run", Leader, 0),
    ("tls status", "", Leader, 0),
    ("top", "--once", Leader, 0),
    ("trash list", "", Leader, 0),
    ("trash purge", "--all --dry-run", Leader, 0),
    ("trash restore", "/none", Leader, 1),
    ("umount", "MOUNT/tree", Mount, 1),
    ("up", "", NoJson, 0),
    ("upgrade-mount", "SCRATCH", Nothing, 1),
    ("web", "", NoJson, 0),
];

/// The command lines to run.
pub(super) struct Commands(Vec<(Vec<String>, Needs, i32)>);

impl Commands {
    /// Checks that [`COMMANDS`] names exactly the commands that exist.
    pub(super) fn find(context: &Context, cluster: &Cluster) -> Result<Self> {
        let mut found = BTreeSet::new();
        list(cluster, "", &mut found)?;
        let known =
            COMMANDS.iter().map(|(name, _, needs, _)| ((*name).to_owned(), *needs != NoJson)).collect();
        let differing: Vec<_> = found.symmetric_difference(&known).collect();
        ensure!(
            differing.is_empty(),
            "{} and --help differ in (command, has --json): {differing:?}",
            file!()
        );
        let values = variables(context, cluster)?;
        let fill = |word: &str| {
            let value =
                values.iter().find_map(|(name, value)| Some(format!("{value}{}", word.strip_prefix(name)?)));
            value.unwrap_or_else(|| word.to_owned())
        };
        let lines = COMMANDS.iter().filter(|row| row.2 != NoJson).map(|(name, arguments, needs, code)| {
            (format!("{name} {arguments} --json").split_whitespace().map(fill).collect(), *needs, *code)
        });
        Ok(Self(lines.collect()))
    }

    pub(super) fn run_with_leader(&self, cluster: &Cluster) -> Result<()> {
        all_of(self.0.iter().map(|(words, _, code)| run(cluster, words, *code)))
    }

    /// Each command waits for a leader for a while, so they run at once.
    pub(super) fn run_without_leader(&self, cluster: &Cluster) -> Result<()> {
        thread::scope(|scope| {
            let threads: Vec<_> = (self.0.iter().filter(|row| row.1 != Mount))
                .map(|(words, needs, code)| {
                    let expected = match needs {
                        Leader => 3,
                        AllServers => 4,
                        _ => *code,
                    };
                    scope.spawn(move || run(cluster, words, expected))
                })
                .collect();
            all_of(threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?))
        })?;
        // The order of the changes above was arbitrary.
        let undoing =
            self.0.iter().filter(|(words, ..)| words.iter().any(|it| it == "enable" || it == "resume"));
        all_of(undoing.map(|(words, _, code)| run(cluster, words, *code)))
    }
}

/// Adds the commands below `parent`, each with whether it has `--json`.
fn list(cluster: &Cluster, parent: &str, found: &mut BTreeSet<(String, bool)>) -> Result<()> {
    let help = mooseng(cluster, format!("{parent} -h").trim())?.expect(0, "Usage:")?.stdout;
    // The daemons have command lines of their own.
    let children: Vec<&str> = super::subcommands(&help).filter(|_| parent != "daemon").collect();
    let has_json = help.lines().any(|line| line.trim_start().starts_with("--json"));
    if children.is_empty() || has_json {
        found.insert((parent.to_owned(), has_json));
    }
    children.iter().try_for_each(|child| list(cluster, format!("{parent} {child}").trim(), found))
}

fn variables(context: &Context, cluster: &Cluster) -> Result<Vec<(&'static str, String)>> {
    let (classes, empty) = (context.scratch.join("classes.toml"), context.scratch.join("empty"));
    fs::write(&classes, mooseng(cluster, "class export")?.stdout)?;
    fs::write(&empty, "")?;
    let disks = mooseng(cluster, "disk list chunkserver-1 --json")?.last()?;
    let file =
        Ran::new(cluster.mooseng(&["file", "info", "--json"]).arg(cluster.mount_point().join("tree/root")))?;
    Ok(vec![
        ("MOUNT", cluster.mount_point().display().to_string()),
        ("SCRATCH", context.scratch.display().to_string()),
        ("CLASSES", classes.display().to_string()),
        ("EMPTY", empty.display().to_string()),
        ("DISK", disks["disks"][0]["disk"].as_str().context("no disk")?.to_owned()),
        ("CHUNK", file.last()?["chunks"][0]["chunk"].to_string()),
    ])
}

fn run(cluster: &Cluster, words: &[String], code: i32) -> Result<()> {
    let checked = Ran::new(cluster.mooseng(&[]).args(words)).and_then(|ran| {
        if let Some([_, written]) = words.windows(2).find(|pair| pair[0] == "--output" && code == 0) {
            fs::remove_file(written).with_context(|| format!("{ran:?}"))?;
        }
        let values = ran.json()?;
        ensure!(ran.code == code, "expected exit code {code}: {ran:?}");
        ensure!(code == 0 || !values.is_empty(), "an error without JSON: {ran:?}");
        let is_consistent = |it: &serde_json::Value| it.get("exit_code").is_none_or(|it| *it == code);
        ensure!(values.iter().all(is_consistent), "another exit code in the JSON: {ran:?}");
        ensure!(!ran.stderr.contains(['\r', '\x1b']), "progress without a terminal: {ran:?}");
        Ok(())
    });
    checked.with_context(|| words.join(" "))
}

/// Reports every failure, not only the first.
fn all_of(results: impl Iterator<Item = Result<()>>) -> Result<()> {
    let errors: Vec<String> = results.filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}
