//! The examples of `--help` and of the manual pages.

/// A purpose, and its command lines without `mooseng`. An argument has no space, so that it needs no quotes.
pub(crate) type Example = (&'static str, &'static [&'static str]);

/// The end of `mooseng --help`.
pub(super) const QUESTIONS: &[Example] = &[
    ("Is the data safe?", &["status"]),
    ("Who deleted this?", &["trash list /projects/report", "changes --action remove /projects/report"]),
    ("What fills the cluster?", &["du --depth 2 /", "snapshot list", "trash list"]),
    ("Who makes it slow?", &["top", "session list", "trace /mnt/mooseng"]),
    ("When was the last good backup?", &["backup list", "backup verify"]),
];

/// An example appears in the help of the command on its first line, and of the commands above that.
pub(super) const ALL: &[Example] = &[
    ("Try a cluster on this machine", &["up --data ./cluster"]),
    ("Create a cluster on its first machine", &["cluster init --disk /mnt/disk1"]),
    ("Admit ten chunkservers within a day", &["cluster token --role chunkserver --uses 10 --ttl 1d"]),
    ("Restart all daemons, one at a time", &["cluster restart --rolling"]),
    ("Add a chunkserver with two labels", &["join TOKEN --role chunkserver --disk /mnt/disk1 --label ssd,A"]),
    ("Add a machine that only mounts", &["join TOKEN --role client"]),
    ("Back up the metadata once a day", &["config set backup_interval daily"]),
    ("Copy a tree from MooseFS, and compare the copy", &["import /mnt/mfs/projects /projects --verify"]),
    ("Mount the cluster that this machine has joined", &["mount /mnt/mooseng"]),
    ("Mount one directory, read-only", &["mount 10.0.0.1,10.0.0.2:/projects /mnt/projects -o ro"]),
    ("Make a mount's data durable", &["sync /mnt/mooseng"]),
    ("Save a mount's data, and unmount it", &["umount /mnt/mooseng"]),
    ("Check a cluster from another machine", &["status --master 10.0.0.1 --key-file admin.key"]),
    ("Read about a problem", &["health explain CHUNKS_MISSING"]),
    ("Test this machine's paths to all servers", &["network check"]),
    ("Test the paths between the servers, without load", &["network check --servers --quick"]),
    ("Print one screen of servers and clients", &["top --once"]),
    ("Show the clients", &["session list"]),
    ("Show the events of the last two days", &["events --since 2d"]),
    ("Find who deleted a tree", &["changes --action remove /projects/report"]),
    ("Keep a record of all changes", &["changes --follow --json"]),
    ("Print the slow calls of a mount", &["trace /mnt/mooseng --slower-than 10ms"]),
    ("Find what fills the cluster", &["du --depth 2 /"]),
    ("Show the size of a tree on a mount", &["du /mnt/mooseng/projects"]),
    ("Show where a file's copies are", &["file info /projects/report.pdf"]),
    ("Find the damaged files of a tree", &["file check /projects"]),
    ("Move a tree to another storage class", &["file class --set gold --recursive /projects"]),
    ("Define a class with three copies and a trash", &["class create gold --keep 3 --trash-retention 7d"]),
    ("Limit a directory", &["quota set /projects --bytes 10TiB --inodes 5M"]),
    ("Show the quotas that are nearly used up", &["quota list --near"]),
    ("Slow down all clients of a host", &["limit set --client ws7 --bandwidth 50MiB/s --requests 1k"]),
    ("Limit the total writes of an export", &["limit set --export projects --write 200MiB/s"]),
    ("Show who locks a file", &["lock list /projects/data.db"]),
    ("Copy a snapshot without copying its data", &["clone /projects/.snapshots/monday /projects-test"]),
    ("Remove a tree through a mount", &["remove /mnt/mooseng/scratch/old"]),
    ("Remove a tree that has a local namesake", &["remove :/srv/old"]),
    ("Show what was deleted below a directory", &["trash list /projects"]),
    ("Bring a deleted tree back", &["trash restore /projects/report"]),
    ("Take a snapshot", &["snapshot create /projects monday"]),
    ("Show the changes since a snapshot", &["snapshot diff /projects monday"]),
    ("Restore one directory of a snapshot", &["snapshot restore :/projects/report monday"]),
    (
        "Take one a day; keep a week and a month",
        &["snapshot schedule /projects --every daily --daily 7 --weekly 4"],
    ),
    ("Find the last backup, and check that it is good", &["backup list", "backup verify"]),
    ("Check an older backup, if the newest is damaged", &["backup verify --id 1798899971-7eef34"]),
    ("Write a backup to a file", &["backup create metadata.backup"]),
    ("Empty a chunkserver before its removal", &["server drain store1 --wait"]),
    ("Take a chunkserver offline without starting repairs", &["server maintenance store1 --for 2h"]),
    ("Add a disk to this machine's chunkserver", &["disk add /mnt/disk3"]),
    ("List the chunks without a copy, and their files", &["chunk list --missing"]),
    ("Create a credential for one directory", &["export create team /projects/team --output team.pem"]),
    ("Let Kubernetes create volumes below a directory", &["csi secret /kubernetes"]),
];

/// Returns the examples of a command, such as `quota` or `quota set`.
pub(crate) fn of(command: &str) -> impl Iterator<Item = &'static Example> {
    let is_own = move |line: &&str| {
        line.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    ALL.iter().filter(move |(_, lines)| lines.first().is_some_and(is_own))
}

/// Formats an example as a commented shell script.
pub(crate) fn show((purpose, lines): &Example) -> String {
    lines.iter().fold(format!("  # {purpose}"), |text, line| format!("{text}\n  mooseng {line}"))
}
