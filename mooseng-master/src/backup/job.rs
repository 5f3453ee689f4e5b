//! The leader's backup task: surveys the chunkservers, streams a new archive to some, and removes expired ones.

use std::collections::BTreeMap;

use anyhow::ensure;
use bytes::Bytes;
use mooseng_env::in_parallel;
use mooseng_protocol::backup::{BackupKey, read_header};
use mooseng_protocol::pb;
use mooseng_types::backup::BackupPolicy;
use mooseng_types::{CellId, TimeNs};
use parking_lot::Mutex;

use super::collect::{Sink, collect};
use super::nodes::{Node, Nodes, describe};
use super::stored::{Stored, Survey};
use crate::backup_plan::policy::{self, Candidate};
use crate::backup_plan::schedule::{Created, NO_SNAPSHOT, NewBackup, Newest, Task};

/// A registered chunkserver.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerInfo {
    pub(crate) address: String,
    pub(crate) region: String,
    pub(crate) rack: String,
    /// The same for all servers of a machine.
    pub(crate) host: String,
    pub(crate) is_up: bool,
    pub(crate) takes_copies: bool,
}

/// The input of a task.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) policy: BackupPolicy,
    pub(crate) now: TimeNs,
    pub(crate) key: BackupKey,
    pub(crate) masters: Vec<String>,
    pub(crate) servers: Vec<ServerInfo>,
    /// The chunkservers that failed in the previous backup.
    pub(crate) failed: Vec<String>,
}

/// The result of a task.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) newest: Option<Newest>,
    pub(crate) created: Option<Created>,
    pub(crate) failed: Vec<String>,
}

/// The objects of the current cell that were written, and their expected number.
pub(crate) type Progress = Mutex<(u64, u64)>;

impl Job {
    /// Runs the task. This blocks.
    pub(crate) fn run(&self, task: Task, nodes: &impl Nodes, progress: &Progress) -> Outcome {
        let up: Vec<String> =
            self.servers.iter().filter(|server| server.is_up).map(|server| server.address.clone()).collect();
        let mut survey = Survey::of(nodes, &up);
        let mut outcome = Outcome { failed: self.failed.clone(), ..Outcome::default() };
        if task == Task::Create {
            let mut upload = self.upload(nodes, &survey, progress);
            let created =
                collect(nodes, &self.masters, self.now, &mut upload).and_then(|header| upload.finish(header));
            outcome.failed = upload.failures.into_keys().collect();
            let replied: Vec<String> = survey.replies.into_keys().collect();
            // The servers that replied before are surveyed again, so that the survey includes the new archive.
            survey = Survey::of(nodes, &replied);
            self.prune(nodes, &survey, created.is_ok().then_some(upload.piece.id.as_str()));
            outcome.created = Some(created.map_err(|error| format!("{error:#}")));
        }
        outcome.newest = survey.backups(Some(&self.key)).iter().find_map(|stored: &Stored| {
            let created = created(stored).filter(|created| policy::is_plausible(*created, self.now))?;
            Some(Newest { created, epoch: stored.header.as_ref()?.epoch, copies: stored.servers.len() })
        });
        outcome
    }

    fn upload<'a, N>(&'a self, nodes: &'a N, survey: &Survey, progress: &'a Progress) -> Upload<'a, N> {
        let usable = || self.servers.iter().filter(|server| server.takes_copies);
        let candidate = |server: &'a ServerInfo| {
            Some(Candidate {
                address: &server.address,
                domains: [&server.region, &server.rack, &server.host],
                is_beside_master: self.has_master(&server.host),
                has_failed: self.failed.contains(&server.address),
                archives: survey.replies.get(&server.address)?.backups.len(),
            })
        };
        Upload {
            nodes,
            wanted: usable().count().min(self.policy.copies as usize),
            spare: usable().filter_map(candidate).collect(),
            chosen: Vec::new(),
            snapshots: self.policy.snapshots,
            unkept: Vec::new(),
            piece: pb::WriteBackupRequest {
                space_percent: self.policy.space_percent as u32,
                ..Default::default()
            },
            failures: survey.failures.clone(),
            progress,
        }
    }

    /// Whether a master runs on the machine `name`: its address has the same host as that of a chunkserver there.
    fn has_master(&self, name: &str) -> bool {
        let mut servers = self.servers.iter().filter(|server| server.host == name);
        servers.any(|server| self.masters.iter().any(|master| host(master) == host(&server.address)))
    }

    /// Removes unfinished archives. Complete ones expire only in favour of a `new` one.
    fn prune(&self, nodes: &impl Nodes, survey: &Survey, new: Option<&str>) {
        let dated: Vec<_> = survey
            .backups(Some(&self.key))
            .iter()
            .map(|backup| (backup.id.clone(), created(backup)))
            .collect();
        let mut ids = policy::expired(&dated, self.policy.keep as usize, self.now);
        // Without a new archive the list becomes empty, and the request removes only the unfinished ones.
        ids.retain(|id| new.is_some_and(|new| new != id));
        let servers = self.servers.iter().map(|server| server.address.clone()).collect();
        let request = pb::PruneBackupsRequest { ids, servers };
        in_parallel(&survey.replies.keys().collect::<Vec<_>>(), |server| {
            if let Err(error) = nodes.request(Node::Server(server), &request) {
                tracing::warn!(server, %error, "failed to remove expired backups; the next backup tries again");
            }
        });
    }
}

fn created(backup: &Stored) -> Option<TimeNs> {
    backup.header.as_ref().map(|header| TimeNs::from_raw(header.created_ns))
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Sends an archive to several chunkservers at once, and continues without those that fail.
struct Upload<'a, N> {
    nodes: &'a N,
    /// The number of servers that should store the archive.
    wanted: usize,
    /// The number of backups that keep snapshots; with 0, no snapshot is taken.
    snapshots: u32,
    /// A warning for each cell whose snapshot could not be taken.
    unkept: Vec<String>,
    spare: Vec<Candidate<'a>>,
    /// The servers that have accepted every piece so far.
    chosen: Vec<Candidate<'a>>,
    piece: pb::WriteBackupRequest,
    /// The errors, by address.
    failures: BTreeMap<String, String>,
    progress: &'a Progress,
}

impl<'a, N: Nodes> Upload<'a, N> {
    /// Sends the current piece, and chooses the servers that accept it.
    fn send(&mut self, servers: Vec<Candidate<'a>>) {
        let results =
            in_parallel(&servers, |server| self.nodes.request(Node::Server(server.address), &self.piece));
        for (server, result) in servers.into_iter().zip(results) {
            match result {
                Ok(_) => self.chosen.push(server),
                Err(error) => {
                    drop(self.failures.insert(server.address.into(), describe(server.address, error)))
                }
            }
        }
    }

    fn cause(&self) -> &str {
        self.failures.values().next().map_or("none is up and accepts new data", String::as_str)
    }

    fn finish(&mut self, backup: pb::StoredBackup) -> anyhow::Result<NewBackup> {
        // A piece without data completes the archive.
        self.write(Bytes::new())?;
        Ok(NewBackup {
            id: backup.id,
            header: backup.header,
            length_bytes: backup.length_bytes,
            servers: self.chosen.iter().map(|server| server.address.to_owned()).collect(),
            warning: if self.chosen.len() < self.wanted {
                self.cause().into()
            } else {
                self.unkept.join("; ")
            },
        })
    }
}

impl<N: Nodes> Sink for Upload<'_, N> {
    fn begin_cell(&mut self, masters: &[String], cell: CellId, backup: &str) {
        // A backup without its snapshot is still better than none.
        if self.snapshots > 0
            && let Err(error) = super::collect::keep_files(self.nodes, masters, cell, backup, self.snapshots)
        {
            tracing::warn!(%cell, %error, "failed to take the backup's snapshot; continuing without it");
            self.unkept.push(format!("{cell} {NO_SNAPSHOT}: {error}"));
        }
    }

    fn write(&mut self, bytes: Bytes) -> anyhow::Result<()> {
        self.piece.data = bytes;
        if self.piece.offset == 0 {
            // The first piece is offered to one candidate after another, until enough have accepted it.
            self.piece.id = read_header(&mut &self.piece.data[..], None)?.id;
            while self.chosen.len() < self.wanted
                && let Some(best) = policy::take_best(&mut self.spare, &self.chosen)
            {
                self.send(vec![best]);
            }
        } else {
            // `send` puts back the servers that accept this piece too.
            let chosen = std::mem::take(&mut self.chosen);
            self.send(chosen);
        }
        self.piece.offset += self.piece.data.len() as u64;
        ensure!(!self.chosen.is_empty(), "no chunkserver stores the backup ({})", self.cause());
        Ok(())
    }

    fn progress(&mut self, _: CellId, objects: u64, expected: u64) {
        *self.progress.lock() = (objects, expected);
    }
}
