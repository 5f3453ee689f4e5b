//! Records the changes that the leader observes in the event log.
//!
//! The replicated state holds the last recorded state of each subject. The worker compares it with what it sees, so a
//! new leader continues the log without a gap or a repetition. `changes` decides which differences are recorded, and
//! when.
//!
//! A subject is something with a state, such as a master, its link or a disk, and has a key such as `server/3/0`. The
//! empty state is the same as no record: it is the normal state of a link or a disk.

mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::event::{Event, EventRecord, RECORDS_MAX, SubjectState};
use mooseng_meta::{ClusterCommand, Member};
use mooseng_types::{CellId, FormatVersion, RegionState};

use self::changes::{Changes, Observation};
use super::{Round, Worker};
use crate::registry::DiskLabel;

/// The interval between observations.
const OBSERVE_EVERY: Duration = Duration::from_millis(200);
/// How long a master must be silent to be recorded as down. A busy one misses a few heartbeats.
const MASTER_SETTLE: Duration = Duration::from_secs(3);
/// The same for a chunkserver. After a stall of the leader, all of them appear down for a moment.
const SERVER_SETTLE: Duration = Duration::from_secs(1);
/// The same for a chunkserver that has not contacted this master since the master started.
const UNHEARD_SETTLE: Duration = Duration::from_secs(10);

/// The event worker.
#[derive(Debug, Default)]
pub(super) struct RecordEvents {
    /// The recorded states; `None` if a proposal or another leader may have changed them.
    recorded: Option<BTreeMap<String, String>>,
    changes: Changes,
    next: Duration,
}

impl Worker for RecordEvents {
    fn name(&self) -> &'static str {
        "record-events"
    }

    fn begin(&mut self) {
        self.recorded = None;
        self.next = Duration::ZERO;
        self.changes.restart();
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let has_log = round.state().format_version() >= FormatVersion::OPERATIONS;
        if !has_log || round.now < self.next {
            return;
        }
        self.next = round.now + OBSERVE_EVERY;
        let recorded = self.recorded.get_or_insert_with(|| round.state().event_log().event_subjects());
        let mut seen = vec![leader(round)];
        let is_root = round.group.cell() == CellId::ROOT;
        if is_root {
            seen.push(regions(round));
        }
        seen.extend(masters(round));
        if is_root {
            seen.extend(servers(round));
        }
        let mut records = departures(recorded, &seen);
        records.extend(self.changes.due(round.now, recorded, seen, RECORDS_MAX - records.len()));
        if !records.is_empty() {
            self.recorded = None;
            round.propose(ClusterCommand::RecordEvents { records });
        }
    }
}

fn leader(round: &Round<'_>) -> Observation {
    let name = &round.group.config().name;
    let term = round.group.node().term();
    let epoch = round.group.members().epoch;
    let recovery = if epoch > 1 { format!(" of epoch {epoch}") } else { String::new() };
    let event = Event::new("leader", name, &format!("{name} leads in term {term}{recovery}"));
    Observation::new("leader".into(), &format!("{epoch} {term}"), event)
}

fn regions(round: &Round<'_>) -> Observation {
    let regions = round.state().regions();
    let state = match &regions.state {
        _ if !regions.layout.protects_data() => String::new(),
        RegionState::Protected => "protected".into(),
        RegionState::Recovering => "recovering".into(),
        RegionState::Degraded { region, .. } => format!("degraded: writes leave out {region}"),
    };
    let message = format!("the regions are {}", if state.is_empty() { "unprotected" } else { &state });
    Observation::new("regions".into(), &state, Event::new("region", "regions", &message))
}

fn masters(round: &Round<'_>) -> Vec<Observation> {
    let group = round.group;
    let replies = |member: &Member| member.id == group.config().id || group.node().is_active(member.id);
    // While one incarnation of a master replaces another, two members have the same number. Only one is observed,
    // preferably one that replies.
    let mut members: Vec<&Member> = group.members().members.iter().collect();
    members.sort_by_key(|member| (member.id.number(), !replies(member)));
    members.dedup_by_key(|member| member.id.number());
    let observe = |member: &Member| {
        let Member { id, name, address, .. } = member;
        let key = format!("master/{}", member.id.number());
        let event = |text: &str| Event::new("master", name, &format!("{name} at {address} {text}"));
        let link = match replies(member) {
            true => Observation::new(format!("{key}/link"), "", event("is up")),
            false => Observation::new(format!("{key}/link"), "down", event("is down")).after(MASTER_SETTLE),
        };
        let role = if member.voter { "voter" } else { "learner" };
        [Observation::new(key, &format!("{} {role} {name}", id.raw()), event(&format!("is a {role}"))), link]
    };
    members.into_iter().flat_map(observe).collect()
}

fn servers(round: &Round<'_>) -> Vec<Observation> {
    let mut seen = Vec::new();
    // While this master is congested, the silence of a server does not count. The settling time grows by that period.
    let delay = round.now - round.registry.congestion.silence_until(round.now);
    for (id, server) in round.registry.iter() {
        let key = format!("server/{}", id.raw());
        let name = &server.name;
        let event = |state| Event::new("server", name, &format!("{name} at {} is {state}", server.address));
        if !server.is_up(round.now) {
            let settle = if server.heard.is_some() { SERVER_SETTLE } else { UNHEARD_SETTLE };
            seen.push(Observation::new(key, "down", event("down")).after(settle + delay));
            continue;
        }
        seen.push(Observation::new(key.clone(), "up", event("up")));
        for (number, DiskLabel { path, state, reason }) in server.disk_labels.iter().enumerate() {
            let message = match *state {
                "" => format!("disk {path} of {name} is in service"),
                "failed" => format!("disk {path} of {name} has failed: {reason}"),
                state => format!("disk {path} of {name} is {state}"),
            };
            seen.push(Observation::new(format!("{key}/{number}"), state, Event::new("disk", name, &message)));
        }
    }
    seen
}

/// Returns the master or chunkserver to which a key belongs: `server/3` for `server/3/0`.
fn node_of(key: &str) -> &str {
    key.match_indices('/').nth(1).map_or(key, |(at, _)| key.split_at(at).0)
}

/// Drops the states of the nodes that have left the cluster. The removal of a chunkserver has its own event.
fn departures(recorded: &BTreeMap<String, String>, seen: &[Observation]) -> Vec<EventRecord> {
    let nodes: BTreeSet<&str> = seen.iter().map(|seen| node_of(&seen.subject.key)).collect();
    let record = |(key, state): (&String, &String)| {
        // The state of a master is `ID ROLE NAME`. That of its link has no third word, and so gives no event.
        let name = if key.starts_with("master/") { state.splitn(3, ' ').nth(2) } else { None };
        let event = name.map(|name| Event::new("master", name, &format!("{name} has left the group")));
        EventRecord { event, subject: Some(SubjectState { key: key.clone(), state: String::new() }) }
    };
    recorded.iter().filter(|(key, _)| !nodes.contains(node_of(key))).take(RECORDS_MAX).map(record).collect()
}
