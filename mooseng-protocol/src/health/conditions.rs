//! The catalogue of health conditions. `cargo xtask references` writes the table in `docs/health.md` from it.

/// A kind of problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Condition {
    /// The stable identifier, for monitoring.
    pub id: &'static str,
    /// When it is reported, and what follows from it.
    pub meaning: &'static str,
    /// What an operator should do.
    pub remedy: &'static str,
    /// The command to run next.
    pub command: &'static str,
}

/// Returns the condition with this id, in any letter case.
#[must_use]
pub fn condition(id: &str) -> Option<&'static Condition> {
    CONDITIONS.iter().find(|condition| condition.id.eq_ignore_ascii_case(id))
}

/// All conditions.
pub const CONDITIONS: &[Condition] = &[
    Condition {
        id: "NO_LEADER",
        meaning: "No master leads, so no request is served. No data is lost.",
        remedy: "Start a majority of the voting masters, or repair the network between them. Force a recovery only if the majority is lost for good.",
        command: "mooseng cluster status",
    },
    Condition {
        id: "MASTER_DOWN",
        meaning: "A voting master does not reply. This is an error if one more failure would stop the cluster.",
        remedy: "Start it, or replace it. If it runs, check its firewall, its clock, and the MTU of its interface and its switch port.",
        command: "mooseng cluster status",
    },
    Condition {
        id: "MASTER_LAGGING",
        meaning: "A master has lacked a committed log entry for more than 10 s, or stores entries far more slowly than the others. It cannot take over until it has caught up.",
        remedy: "Wait if it has just started or is receiving a snapshot. Otherwise check its process, its disk and its network link.",
        command: "mooseng cluster status",
    },
    Condition {
        id: "MASTER_CANNOT_SERVE",
        meaning: "A master replies to the other masters, but most clients or chunkservers do not reach it, its large packets are lost, or its clock is too wrong to verify certificates. It passes the leadership to a master that can serve, and is the last choice as a successor.",
        remedy: "Open its port to all clients and chunkservers, give its interface and its switch port the same MTU, or correct its clock. The finding ends once the nodes reach it again.",
        command: "mooseng cluster status",
    },
    Condition {
        id: "METADATA_DISK_FULL",
        meaning: "The disk of a master's data directory has less than 10 % and less than 5 GiB free. It is also reported close to the master's reserve. Below that reserve, or 5 % and 512 MiB, this is an error. If half of the voters are below their reserves, new files get ENOSPC.",
        remedy: "Free space on that disk, enlarge it, or delete files through a mount and purge the trash. Delete nothing in the data directory.",
        command: "mooseng cluster status",
    },
    Condition {
        id: "METADATA_DAMAGED",
        meaning: "A master's metadata store has a wrong checksum or an undecodable row. The master still votes, but cannot be relied on to lead.",
        remedy: "Wait: it is rebuilt from an intact master, if its disk has space for a second store. Check that disk. Without an intact master, copy the files and restore a backup.",
        command: "mooseng cluster status",
    },
    Condition {
        id: "METADATA_RESTORED",
        meaning: "The metadata was restored from a backup or force-recovered, and may be behind the chunkservers. The masters delete nothing, so no space is freed.",
        remedy: "If newer metadata exists, restore that. Otherwise read `mooseng cluster restore-report`, and confirm.",
        command: "mooseng cluster confirm-restore",
    },
    Condition {
        id: "BACKUP_OVERDUE",
        meaning: "Scheduled backups fail or take too long, and the newest is older than two intervals, has one copy, lacks its snapshot, or does not exist.",
        remedy: "Remove the cause that the message names, and take a backup.",
        command: "mooseng backup create",
    },
    Condition {
        id: "CLOCK_SKEW",
        meaning: "The clock of a master or a chunkserver differs from the masters' time by more than a second, that of a client by more than a minute, or file times are more than a minute ahead of it.",
        remedy: "Run NTP on that machine. Data is not at risk, but times in logs and on files may be wrong.",
        command: "timedatectl status",
    },
    Condition {
        id: "PATH_BROKEN",
        meaning: "A client or a server cannot reach another server at any of its addresses, although that server is up. It uses the other servers, and waits for data that only this one has.",
        remedy: "Check the firewalls and routes between the two hosts. Behind NAT, give the server an address that this host can reach.",
        command: "mooseng network check",
    },
    Condition {
        id: "PATH_DROPS_LARGE_PACKETS",
        meaning: "A path carries small packets and loses large ones. New connections on it use small packets, if those get through.",
        remedy: "Give both hosts and every switch port, router and tunnel between them the same MTU.",
        command: "mooseng network check --servers",
    },
    Condition {
        id: "STORAGE_NETWORK_DOWN",
        meaning: "A server cannot reach the storage address of another. Their traffic uses the clients' network until that address works again.",
        remedy: "Check the storage network's interfaces, cables, switch and firewall.",
        command: "mooseng network check --servers",
    },
    Condition {
        id: "NAME_UNRESOLVED",
        meaning: "Lookups of a server's host name fail or take seconds. Running daemons and mounts use the last known address, but new ones may not start.",
        remedy: "Repair the name servers in /etc/resolv.conf of the host that reports it, or add the name to DNS or /etc/hosts.",
        command: "mooseng network check --servers",
    },
    Condition {
        id: "SERVER_DOWN",
        meaning: "A chunkserver that is not in maintenance does not reply.",
        remedy: "Start it. If it stays down, its copies are re-replicated, and you can then remove it.",
        command: "mooseng server list",
    },
    Condition {
        id: "SERVER_CLONED",
        meaning: "Within the last hour, a chunkserver tried to register with the identity of one that runs. It has stopped, and does not start again.",
        remedy: "If the cluster lacks no chunk, empty the refused server's data directory and disks, and join it as a new one. Otherwise it may be the original: see docs/operations.md.",
        command: "mooseng server list",
    },
    Condition {
        id: "DISK_FAILED",
        meaning: "A chunkserver has taken a disk out of service.",
        remedy: "Its copies are re-replicated automatically. Replace the disk, or mount and enable it again.",
        command: "mooseng disk list",
    },
    Condition {
        id: "DISK_FULL",
        meaning: "A chunkserver's disk has less than 64 MiB and less than 1 % free beyond its reserve, has no free inodes, or its file system refuses new data. New copies go to other disks.",
        remedy: "Delete files, empty the trash, or add disks. Check whether other programs fill that file system or take its inodes, and whether it has a quota.",
        command: "mooseng disk list",
    },
    Condition {
        id: "DISK_SLOW",
        meaning: "A chunkserver's disk hangs, or takes far longer for a write than the other disks and than its load explains. New chunks and reads avoid its server.",
        remedy: "Check the kernel's log, the disk's SMART data and its other users. Drain and replace it if it stays slow.",
        command: "mooseng disk list",
    },
    Condition {
        id: "SERVER_SLOW",
        meaning: "A chunkserver answers its peers far more slowly than the others in its region. New chunks and reads avoid it.",
        remedy: "Check its network link, its advertised address and the load of its machine. Drain it if it stays slow.",
        command: "mooseng top",
    },
    Condition {
        id: "CONTAINERS_SKIPPED",
        meaning: "A chunkserver has not loaded some containers of small files, because they are unreadable or belong to another disk. Their copies count as lost.",
        remedy: "The server's log names them. If they are unreadable, drain and replace the disk. Otherwise move them off the disk.",
        command: "mooseng disk list",
    },
    Condition {
        id: "SCRUB_OVERDUE",
        meaning: "A disk has not completed a scrub pass for twice the scrub period, so damage may go unnoticed.",
        remedy: "Resume the scrub if it is paused. Otherwise the disk is too slow or too busy: raise scrub_days, or store fewer copies on it.",
        command: "mooseng scrub status",
    },
    Condition {
        id: "CHUNKS_MISSING",
        meaning: "A chunk has no readable copy.",
        remedy: "Bring back the servers that hold it, or add their disks to another server. If the disks are destroyed and no mirror or member supplies the chunk, repair the file or restore it from a backup.",
        command: "mooseng chunk list --missing",
    },
    Condition {
        id: "CHUNKS_ENDANGERED",
        meaning: "A chunk has one readable copy, and its goal is higher.",
        remedy: "Stop no further server. Repair starts within 8 s if servers with free space are up.",
        command: "mooseng chunk list --endangered",
    },
    Condition {
        id: "CHUNKS_UNDER_GOAL",
        meaning: "A chunk has fewer copies than its goal.",
        remedy: "Repair starts after repair_delay if servers with free space are up.",
        command: "mooseng chunk list --undergoal",
    },
    Condition {
        id: "CHUNKS_IN_DOUBT",
        meaning: "A copy may lack writes, because its server lost power or its writer died, or a chunk's shards are inconsistent.",
        remedy: "The leader replaces such copies. If the condition persists, compare the file with a backup.",
        command: "mooseng chunk list --in-doubt",
    },
    Condition {
        id: "DATA_ON_ONE_HOST",
        meaning: "All copies of a chunk, or more shards than it can lose, are on one host, and the cluster has other hosts.",
        remedy: "The leader moves them apart. If the condition persists, give another host free space and a server that the class allows, or choose a code with fewer data shards.",
        command: "mooseng chunk show CHUNK",
    },
    Condition {
        id: "REPAIR_STUCK",
        meaning: "Chunks need a new or a moved copy, but no server can take it, or its transfers keep failing. Repair and balancing of all other chunks continue.",
        remedy: "Remove the cause that the message names. If transfers fail, check the network between the chunkservers. Repair then resumes by itself.",
        command: "mooseng chunk show CHUNK",
    },
    Condition {
        id: "CHUNKS_NOT_COUNTED",
        meaning: "The leader has not examined all chunks since its election, or since a server came or went. The other chunk conditions may be incomplete.",
        remedy: "Wait until it has finished.",
        command: "mooseng health",
    },
    Condition {
        id: "CLASS_UNFULFILLED",
        meaning: "The running servers cannot satisfy a storage class that is in use.",
        remedy: "Start or add servers with its labels, or change the class.",
        command: "mooseng class list",
    },
    Condition {
        id: "WRITE_BACK_FAILED",
        meaning: "Within the last hour, a mount could not store data or a name change that it had accepted.",
        remedy: "Restore or rewrite the files that the mount's log names.",
        command: "mooseng session list",
    },
    Condition {
        id: "MOUNT_UNSAFE",
        meaning: "A mount is exported by NFS with unsafe settings, or its kernel limits how long a request may wait.",
        remedy: "Follow the remedy in the message, on that mount's machine.",
        command: "mooseng session list",
    },
    Condition {
        id: "SESSION_HOLDS_SPACE",
        meaning: "Deleted files keep their space until session_reclaim has passed, because a lapsed session may have them open.",
        remedy: "Reconnect that client. If it is gone for good, evict its session.",
        command: "mooseng session list",
    },
    Condition {
        id: "LOST_AND_FOUND",
        meaning: "A mount saved data in /lost+found, after a conflict with another client or the end of its session.",
        remedy: "As root, move the files back or delete them.",
        command: "mooseng events --kind session",
    },
    Condition {
        id: "REGION_LOST",
        meaning: "None of a region's nodes replies, or none of its chunkservers.",
        remedy: "Restore the region. If writes wait for it, declare a failover.",
        command: "mooseng region status",
    },
    Condition {
        id: "REGION_DEGRADED",
        meaning: "Writes leave out a region, so new data may not survive the loss of another.",
        remedy: "Restore the region. After a failover by an operator, declare a failback.",
        command: "mooseng region status",
    },
    Condition {
        id: "REGION_RECOVERING",
        meaning: "Some chunks may still depend on one region.",
        remedy: "Wait for repair. If it lasts, check each region's free space.",
        command: "mooseng region status",
    },
    Condition {
        id: "REGION_LINK",
        meaning: "The masters of two regions do not reach each other.",
        remedy: "Repair the link.",
        command: "mooseng region status",
    },
    Condition {
        id: "REGION_LATENCY",
        meaning: "A link between masters is slower than the timers allow.",
        remedy: "Check the network, or raise the limit with `mooseng region set --rtt-max TIME`.",
        command: "mooseng region status",
    },
    Condition {
        id: "REGION_LAYOUT",
        meaning: "The loss of one region would cost the majority or data.",
        remedy: "Spread the voters over three regions, and the chunkservers over at least two.",
        command: "mooseng region list",
    },
    Condition {
        id: "CELL_NO_LEADER",
        meaning: "A cell's leader has not reported for 3 s: the cell has none, or is cut off from the master that was asked. The state of its chunks is unknown. Other cells are not affected.",
        remedy: "Start a majority of the cell's voters, or repair the network. Force a recovery of the cell only if the majority is lost for good.",
        command: "mooseng cluster status --cell CELL",
    },
    Condition {
        id: "CELL_VOTER_DOWN",
        meaning: "A voter of a cell does not answer the cell's leader. This is an error if one more failure would stop the cell.",
        remedy: "Start it, or replace it in that cell. If the master runs, its log says why the cell's group has stopped.",
        command: "mooseng cluster status --cell CELL",
    },
    Condition {
        id: "CELL_ONE_VOTER",
        meaning: "A restore or a forced recovery has left a cell with one voter, and its region has other masters. The loss of that voter would lose the cell's metadata.",
        remedy: "Give the cell its other voters again, with `mooseng --cell CELL cluster add-master NAME`.",
        command: "mooseng cell list",
    },
    Condition {
        id: "CELL_PENDING",
        meaning: "A cell is being created or removed. This normally takes seconds.",
        remedy: "Start the cell's voters. If they are lost, remove the cell with --force.",
        command: "mooseng cell list",
    },
    Condition {
        id: "MIRROR_BEHIND",
        meaning: "A mirror's recovery point is older than 60 s and than three of its intervals, its first round fails, or its rounds omit files. A forced promotion would lose all later changes.",
        remedy: "Remove the cause that its last error names. Otherwise check the link between the regions, and raise the mirror's bandwidth limit.",
        command: "mooseng mirror status",
    },
    Condition {
        id: "MEMBER_BEHIND",
        meaning: "A member of a shared directory has completed no round from another for 60 s and for three intervals, its first round fails, or its rounds omit files. Both regions accept changes, so conflicts become likelier, and tombstones accumulate.",
        remedy: "Remove the cause that the message names, or repair the link. If the other region is lost for good, remove its member.",
        command: "mooseng cell list",
    },
    Condition {
        id: "MEMBER_CLOCK_AHEAD",
        meaning: "The changes of a member of a shared directory are stamped more than 60 s ahead of another member's clock. Its versions keep the name in conflicts, and its attributes win.",
        remedy: "Correct the clocks of the masters in both regions.",
        command: "mooseng region status",
    },
    Condition {
        id: "CONFLICTS_UNRESOLVED",
        meaning: "Several regions changed the same paths of a shared directory. Every version is kept, all but one as conflict files.",
        remedy: "Choose a version with `mooseng conflict resolve PATH --keep VERSION`, or merge the files and delete the conflict files.",
        command: "mooseng conflict list",
    },
    Condition {
        id: "QUOTA_NEAR_LIMIT",
        meaning: "A directory, user or group has used 90 % of a limit. At the limit, programs get EDQUOT. At most 32 quotas of each cell are reported.",
        remedy: "Delete files, or raise the limit with `mooseng quota set DIR --bytes SIZE`, or with --inodes, --user or --group.",
        command: "mooseng quota list --near",
    },
    Condition {
        id: "SNAPSHOT_OVERDUE",
        meaning: "A scheduled snapshot is more than five minutes late. No older one expires meanwhile.",
        remedy: "Take one with `mooseng snapshot create DIR`, which names the cause. After a promotion, set the schedule in the new primary, and remove it from the former one with --cell.",
        command: "mooseng snapshot schedule",
    },
    Condition {
        id: "CERTIFICATE_EXPIRING",
        meaning: "A node has not renewed its certificate, and less than a third of its lifetime is left, or the Kubernetes driver cannot renew its Secret. Nodes that are away and hold a shared key are not reported.",
        remedy: "Start the node, or check that it reaches a master. Revoke the certificate if it is no longer used.",
        command: "mooseng cert list",
    },
    Condition {
        id: "CERTIFICATE_EXPIRED",
        meaning: "A node's certificate has expired, so it cannot open new connections. This is an error for a master or chunkserver that is still connected.",
        remedy: "On a machine that has joined, run `mooseng join --renew TOKEN`. For the Kubernetes driver, run `mooseng csi secret DIR` with its former options, and apply the output. Otherwise replace the file with `mooseng cert issue NAME --role ROLE --output FILE --force`, and add --export if it has one. If it is replaced or no longer used, run `mooseng cert revoke ID`.",
        command: "mooseng cert list",
    },
    Condition {
        id: "CA_EXPIRING",
        meaning: "The CA that issues certificates expires within 60 days. Within 14 days this is an error. After that, no certificate is valid.",
        remedy: "Rotate the CA, and retire the old one when all nodes have renewed their certificates.",
        command: "mooseng tls status",
    },
];
