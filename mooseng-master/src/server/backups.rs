//! Runs the backup schedule while this master leads the root cell, and routes the requests of backups.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use mio::Token;
use mooseng_meta::ServerMode;
use mooseng_protocol::backup::BackupKey;
use mooseng_protocol::frame::Frame;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;
use parking_lot::Mutex;
use prost::Message as _;

use super::backup_views::PageRequest;
use super::{Server, conn_of};
use crate::backup::job::{Job, Outcome, Progress, ServerInfo};
use crate::backup::nodes::Dialer;
use crate::backup_plan::schedule::{NewBackup, Schedule, Situation, Task};
use crate::config::Config;
use crate::core::Now;
use crate::registry::KnownServer;
use crate::service::{decode, reply_frame};

pub(super) struct Backups {
    pub(super) key: BackupKey,
    caller: Caller,
    started: Duration,
    schedule: Schedule,
    running: Option<Running>,
    /// The chunkservers that failed in the last backup.
    failed: Vec<String>,
}

/// A task's thread. Dropping this ends it.
struct Running(Arc<Shared>);

struct Shared {
    nodes: Dialer,
    progress: Progress,
    outcome: Mutex<Option<Outcome>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.nodes.cancel();
    }
}

impl Backups {
    pub(super) fn new(config: &Config, to_peer: &Caller, now: Duration) -> Self {
        // The Hello carries no master's id, so that the receiver does not take the connection for a Raft link.
        let caller = to_peer.with_hello(pb::Hello { node_id: 0, ..to_peer.hello.clone() });
        let key = BackupKey::new(config.secret.bytes());
        Self { key, caller, started: now, schedule: Schedule::default(), running: None, failed: Vec::new() }
    }

    /// Whether frames of this kind belong here.
    pub(super) fn takes(kind: u16) -> bool {
        [pb::ExportMetadataRequest::KIND, pb::RunBackupRequest::KIND].contains(&kind)
    }

    fn take_outcome(&mut self, now: Duration) {
        let Some(outcome) = self.running.as_ref().and_then(|running| running.0.outcome.lock().take()) else {
            return;
        };
        match &outcome.created {
            Some(Ok(backup)) => {
                tracing::info!(servers = ?backup.servers, warning = backup.warning, "stored a metadata backup")
            }
            Some(Err(error)) => tracing::warn!(error, "a metadata backup failed"),
            None => {}
        }
        self.schedule.finish(now, outcome.newest, outcome.created.as_ref());
        self.running = None;
        self.failed = outcome.failed;
    }
}

fn takes_copies(server: &KnownServer, now: Duration) -> bool {
    server.is_up(now) && server.mode == ServerMode::Normal && server.disks.iter().any(|disk| !disk.failed)
}

impl Server {
    /// Handles a request whose sender may send it.
    pub(super) fn backup_request(&mut self, now: Now, token: Token, Frame { header, body, .. }: Frame) {
        let reply = if header.kind == pb::RunBackupRequest::KIND {
            decode(body)
                .and_then(|request| self.run_backup(now, &request))
                .map(|reply| Some(reply.encode_to_vec()))
        } else {
            let cell = self.core.service.cell_of(conn_of(token));
            let request = decode(body).map(|body| PageRequest { token, header, cell, body });
            request.and_then(|request| self.export_page(now, request)).map(|()| None)
        };
        // `Ok(None)` stands for a page, whose reply follows later.
        if let Some(reply) = reply.transpose() {
            self.send(token, &reply_frame(header, reply.as_deref()));
        }
    }

    fn run_backup(
        &mut self,
        now: Now,
        request: &pb::RunBackupRequest,
    ) -> Result<pb::RunBackupReply, CallError> {
        if self.backup_situation(now)?.is_suspended {
            let message = "the chunkservers' backups stay unchanged until `mooseng cluster confirm-restore`: back up to a file meanwhile";
            return Err(CallError::Rejected { message: message.into() });
        }
        // The first call registers the run, so that it can begin at once. The second returns its result, or `None`
        // while it has not ended.
        self.backups.schedule.request(request.run);
        self.schedule_backups(now);
        let (objects, objects_expected) =
            self.backups.running.as_ref().map_or((0, 0), |running| *running.0.progress.lock());
        match self.backups.schedule.request(request.run).cloned() {
            None => Ok(pb::RunBackupReply { objects, objects_expected, ..Default::default() }),
            Some(Ok(NewBackup { id, header, length_bytes, servers, warning })) => {
                let backup = Some(pb::StoredBackup { id, header, length_bytes });
                Ok(pb::RunBackupReply { backup, servers, warning, ..Default::default() })
            }
            Some(Err(message)) => Err(CallError::Rejected { message }),
        }
    }

    /// Ends and begins tasks, and publishes the state of the backups.
    pub(super) fn schedule_backups(&mut self, now: Now) {
        if !self.core.groups.root().leads() {
            self.backups.running = None;
            self.backups.schedule = Schedule::default();
            self.core.service.cluster.backup = None;
        }
        // This fails while this master cannot serve the root cell, and nothing is scheduled then.
        let Ok(situation) = self.backup_situation(now) else { return };
        self.backups.take_outcome(situation.now);
        if let Some(task) = self.backups.schedule.begin(&situation) {
            self.begin_backup_task(now, task, &situation);
        }
        self.core.service.cluster.backup =
            self.backups.schedule.summary(&situation).map(|summary| pb::BackupSummary {
                newest_ns: summary.newest.map(|newest| newest.created.raw()),
                copies: summary.newest.map_or(0, |newest| newest.copies as u32),
                interval_s: if situation.policy.is_scheduled {
                    situation.policy.interval.as_secs()
                } else {
                    0
                },
                running: summary.is_running,
                suspended: situation.is_suspended,
                problem: summary.problem,
            });
    }

    fn backup_situation(&self, now: Now) -> Result<Situation, CallError> {
        let service = &self.core.service;
        let groups = &self.core.groups;
        let state = service.backup_source(groups, CellId::ROOT, now.mono)?;
        // The hash changes when a server or one of its working disks comes or goes.
        let mut hasher = DefaultHasher::new();
        let mut servers = 0;
        for (_, server) in service.cluster.registry.iter().filter(|(_, server)| server.is_up(now.mono)) {
            (&server.address, server.disks.iter().filter(|disk| !disk.failed).count()).hash(&mut hasher);
            servers += usize::from(takes_copies(server, now.mono));
        }
        Ok(Situation {
            now: now.mono.saturating_sub(self.backups.started),
            wall: groups.root().agreed(now).wall,
            policy: state.backup_policy(),
            epoch: state.membership().epoch,
            is_suspended: state.timelines().timeline().holds_deletions,
            servers,
            servers_hash: hasher.finish(),
        })
    }

    fn begin_backup_task(&mut self, now: Now, task: Task, situation: &Situation) {
        let servers = self.core.service.cluster.registry.iter().map(|(_, server)| ServerInfo {
            address: server.address.clone(),
            region: server.place.region.clone(),
            rack: server.place.rack.clone(),
            host: server.location().host.to_owned(),
            is_up: server.is_up(now.mono),
            takes_copies: takes_copies(server, now.mono),
        });
        let root = self.core.groups.root();
        let members = root.members().members.iter().map(|member| member.address.clone());
        let job = Job {
            policy: situation.policy,
            now: situation.wall,
            key: self.backups.key.clone(),
            masters: root.leader_address().into_iter().chain(members).collect(),
            servers: servers.collect(),
            failed: self.backups.failed.clone(),
        };
        let nodes = Dialer::new(vec![self.backups.caller.clone()]);
        let shared = Arc::new(Shared { nodes, progress: Mutex::default(), outcome: Mutex::default() });
        let running = Running(Arc::clone(&shared));
        let run = move || {
            let outcome = job.run(task, &shared.nodes, &shared.progress);
            *shared.outcome.lock() = Some(outcome);
        };
        if let Err(error) = self.threads.spawn("backup", run) {
            let created = Some(Err(format!("start a thread: {error}")));
            *running.0.outcome.lock() = Some(Outcome { created, ..Outcome::default() });
        }
        self.backups.running = Some(running);
    }
}
