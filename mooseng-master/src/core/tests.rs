//! Tests three cores in three regions, joined by links that delay messages and can be cut in one direction.

mod health;
mod storage;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Batch, MemoryStore, MetaStore, base_row};
use mooseng_protocol::frame::{Frame, Header};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, MasterId, TimeNs};

use super::testing::{Leader, core, frame_of, framed, principal};
use super::{Effect, GroupConfig, MasterCore, Now};
use crate::group::PeerMessages;
use crate::group::testing::{config, voter};
use crate::multiregion::hybrid_clock::{NEW_ERA_AFTER, later};
use crate::multiregion::raft_multiregion::PREFER_AFTER;
use crate::raft::{Message, Recovered};
use crate::{group, wire};

const REGIONS: [&str; 3] = ["a", "b", "c"];
const SECOND: Duration = Duration::from_secs(1);
const YEAR: i64 = 365 * 86_400;

struct Wan {
    cores: Vec<MasterCore>,
    now: Duration,
    rtt: Duration,
    ahead_s: [i64; 3],
    cut: Vec<(usize, usize)>,
    /// A master that receives heartbeats, but no log entries.
    starved: Option<usize>,
    in_flight: VecDeque<(Duration, usize, Vec<PeerMessages>)>,
    replies: Vec<Frame>,
    /// The first snapshot for each master whose store is damaged.
    rebuilds: BTreeMap<usize, Message>,
}

impl Wan {
    /// Bootstraps a group whose masters are configured for `configured_ms`, over links of `rtt_ms`.
    fn new(rtt_ms: u64, configured_ms: u64) -> Self {
        let master = |(number, region): (u16, &str)| {
            let (own, rtt_max) = (voter(number), Duration::from_millis(configured_ms));
            let (id, name, address, region) = (own.id, own.name, own.address, region.into());
            core(GroupConfig { id, name, address, region, rtt_max, ..config(3) }, Recovered::default())
        };
        let mut wan = Self {
            cores: (1..).zip(REGIONS).map(master).collect(),
            now: Duration::ZERO,
            rtt: Duration::from_millis(rtt_ms),
            ahead_s: [0; 3],
            cut: Vec::new(),
            starved: None,
            in_flight: VecDeque::new(),
            replies: Vec::new(),
            rebuilds: BTreeMap::new(),
        };
        for (from, to) in
            (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).filter(|(from, to)| from != to)
        {
            let hello = pb::Hello::new(pb::Role::Master, REGIONS[from], None, SUPPORTED);
            let hello = pb::Hello { node_id: wan.cores[from].id().raw(), ..hello };
            wan.cores[to].welcome(framed(10 + from as u64), &hello).unwrap();
        }
        wan.pass(15 * SECOND);
        assert_eq!((wan.serving(), wan.cores[2].state().regions().of_master(2)), (Some(0), "b"));
        wan
    }

    /// Returns a group at 300 ms whose regions are configured, with a preference for a.
    fn stretched() -> Self {
        let mut wan = Self::new(300, 300);
        wan.add_regions(300);
        wan
    }

    fn add_regions(&mut self, rtt_max_ms: u32) {
        let add = REGIONS.map(|name| pb::Region { name: name.into(), holds_data: name == "a" }).into();
        let (preferred, rtt_max_ms) = (Some("a".into()), Some(rtt_max_ms));
        let reply =
            self.call(0, &pb::ChangeRegionsRequest { add, preferred, rtt_max_ms, ..Default::default() });
        assert_eq!(reply.unwrap().regions.len(), 3);
    }

    fn time(&self, at: usize) -> Now {
        Now { mono: self.now, wall: later(TimeNs::from_timespec(YEAR + self.ahead_s[at], 0), self.now) }
    }

    /// Returns the master that may serve reads. There are never two.
    fn serving(&self) -> Option<usize> {
        let mut serving =
            (0..3).filter(|at| self.cores[*at].groups.root().must_serve_reads(self.now).is_ok());
        serving.next().inspect(|_| assert_eq!(serving.next(), None))
    }

    fn term(&self) -> u64 {
        self.cores.iter().map(|core| core.node().term()).max().unwrap()
    }

    /// Advances time, and returns for how long no master could serve reads.
    fn pass(&mut self, time: Duration) -> Duration {
        let (until, mut outage) = (self.now + time, Duration::ZERO);
        while self.now < until {
            self.now += MasterCore::next_tick();
            while let Some((_, to, batch)) = self.in_flight.pop_front_if(|(due, ..)| *due <= self.now) {
                let now = self.time(to);
                let received = wire::frames(batch).into_iter().flat_map(|frame| wire::read(frame).unwrap());
                received.for_each(|messages| self.cores[to].peer_messages(now, messages));
            }
            for at in 0..3 {
                let now = self.time(at);
                self.cores[at].tick(now);
                self.perform(at);
            }
            outage += if self.serving().is_none() { MasterCore::next_tick() } else { Duration::ZERO };
        }
        outage
    }

    fn perform(&mut self, at: usize) {
        let now = self.time(at);
        loop {
            self.cores[at].end_turn(now);
            let effects = self.cores[at].take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Group(cell, group::Effect::Persist(batch)) => {
                        self.cores[at].persisted(cell, batch.number)
                    }
                    Effect::Group(cell, group::Effect::Flush(store, batch)) => {
                        store.write(&batch);
                        self.cores[at].flushed(now, cell);
                    }
                    Effect::Group(_, group::Effect::SendSnapshot(to, message))
                        if self.cores[index(to)].groups.root().storage().needs_store() =>
                    {
                        self.rebuilds.entry(index(to)).or_insert(message);
                        self.cores[at].snapshot_sent(CellId::ROOT, to, true);
                    }
                    Effect::Group(cell, group::Effect::SendSnapshot(to, message)) => {
                        let (copy, now) = (self.copy_store(at, &message), self.time(index(to)));
                        self.cores[index(to)].snapshot_received(now, cell, message, copy);
                        self.cores[at].snapshot_sent(CellId::ROOT, to, true);
                    }
                    Effect::Send(to, mut batch) if !self.cut.contains(&(at, index(to))) => {
                        for group in batch.iter_mut().filter(|_| self.starved == Some(index(to))) {
                            group.messages.retain(|message| message.entries.is_empty());
                        }
                        self.in_flight.push_back((self.now + self.rtt / 2, index(to), batch));
                    }
                    effect => self.replies.extend(frame_of(effect).map(|(_, frame)| frame)),
                }
            }
        }
    }

    fn copy_store(&self, at: usize, message: &Message) -> Arc<dyn MetaStore> {
        let (snapshot, mut rows) = (message.snapshot.as_ref().unwrap(), BTreeMap::new());
        self.cores[at].state().store().scan(&[], &[], &mut |key, value| {
            rows.insert(key.to_vec(), Some(Bytes::copy_from_slice(value)));
            true
        });
        let (key, value) = base_row(snapshot.index, snapshot.term);
        rows.insert(key.to_vec(), Some(value));
        let copy = MemoryStore::new();
        copy.write(&Batch { applied_index: snapshot.index, rows });
        Arc::new(copy)
    }

    fn call<R: Rpc>(&mut self, at: usize, request: &R) -> Result<R::Reply, CallError> {
        let (now, header) = (self.time(at), Header { kind: R::KIND, request: 1, ..Header::default() });
        self.cores[at].request(
            now,
            &principal(R::SENDERS[0]),
            framed(1),
            header,
            request.encode_to_vec().into(),
        );
        self.pass(2 * SECOND);
        Leader::read::<R>(&self.replies.pop().unwrap())
    }

    fn findings(&mut self, at: usize, id: &str) -> Vec<String> {
        let findings = self.call(at, &pb::ListRegionsRequest {}).unwrap().findings;
        findings.into_iter().filter(|it| it.id == id).map(|it| it.message).collect()
    }

    /// Logs an entry, and returns the era and the seconds by which its stamp is ahead of the true time.
    fn stamp(&mut self) -> (u32, i64) {
        let at = self.serving().unwrap();
        self.call(at, &pb::SetTopologyRequest::default()).unwrap();
        let clock = self.cores[at].state().clock();
        (clock.era, clock.last.timespec().0 - YEAR - (self.now - 2 * SECOND).as_secs() as i64)
    }
}

fn index(id: MasterId) -> usize {
    id.number() as usize - 1
}

#[test]
fn leader_keeps_its_lease_at_the_longest_round_trip() {
    let mut wan = Wan::stretched();
    let term = wan.term();
    assert_eq!((wan.pass(60 * SECOND), wan.term()), (Duration::ZERO, term));
    let links = wan.call(1, &pb::ListRegionsRequest {}).unwrap().links;
    assert!(links.len() == 6 && links.iter().all(|link| link.rtt_us == Some(300_000)), "{links:?}");
}

#[test]
fn timers_grow_while_the_group_serves() {
    let mut wan = Wan::new(20, 0);
    let term = wan.term();
    wan.add_regions(300);
    wan.rtt = Duration::from_millis(300);
    assert_eq!((wan.pass(30 * SECOND), wan.term()), (Duration::ZERO, term));
    let lower = pb::ChangeRegionsRequest { rtt_max_ms: Some(20), ..Default::default() };
    assert!(wan.call(0, &lower).unwrap_err().to_string().contains("300ms apart"));
}

#[test]
fn leader_serves_over_links_that_are_slower_than_configured() {
    let mut wan = Wan::new(20, 0);
    let local = wan.cores[0].node().timers();
    for rtt_ms in [100, 200, 300] {
        wan.rtt = Duration::from_millis(rtt_ms);
        wan.pass(5 * SECOND);
        let term = wan.term();
        assert_eq!((wan.pass(30 * SECOND), wan.term()), (Duration::ZERO, term), "{rtt_ms} ms");
    }

    wan.cut = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
    wan.pass(10 * SECOND);
    assert!(wan.serving().is_some_and(|at| at != 0));

    wan.cut.clear();
    wan.rtt = Duration::from_millis(20);
    assert_eq!(wan.pass(5 * SECOND), Duration::ZERO);
    assert!(wan.cores.iter().all(|core| core.node().timers() == local));
}

#[test]
fn leader_returns_to_the_preferred_region_after_its_loss() {
    let mut wan = Wan::stretched();
    wan.cut = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
    wan.pass(30 * SECOND);
    assert!(wan.serving().is_some_and(|at| at != 0));
    assert_eq!(wan.findings(1, "region_lost"), ["region a is lost: none of its nodes responds"]);
    wan.cut.clear();
    wan.pass(PREFER_AFTER - SECOND);
    assert_ne!(wan.serving(), Some(0));
    assert!(wan.pass(10 * SECOND) < 2 * SECOND);
    assert_eq!(wan.serving(), Some(0));
}

#[test]
fn leader_without_replies_steps_down() {
    let mut wan = Wan::stretched();
    wan.cut = vec![(1, 0), (2, 0)];
    wan.pass(30 * SECOND);
    let term = wan.term();
    assert!(!wan.cores[0].leads());
    assert_eq!((wan.pass(120 * SECOND), wan.term()), (Duration::ZERO, term));
}

#[test]
fn cut_link_moves_the_leader_to_the_third_region_once() {
    for cut in [vec![(0, 1)], vec![(1, 0)], vec![(0, 1), (1, 0)]] {
        let mut wan = Wan::stretched();
        let term = wan.term();
        wan.cut.clone_from(&cut);
        assert!(wan.pass(10 * SECOND) < 2 * SECOND, "{cut:?}");
        assert_eq!(
            (wan.pass(90 * SECOND), wan.serving(), wan.term()),
            (Duration::ZERO, Some(2), term + 1),
            "{cut:?}"
        );
        assert_eq!(wan.findings(2, "region_link").len(), 1);
    }
}

#[test]
fn one_wrong_clock_is_outvoted() {
    let mut wan = Wan::stretched();
    wan.ahead_s[0] = YEAR;
    assert_eq!(wan.stamp(), (0, 0));
    assert_eq!(wan.findings(0, "clock_skew").len(), 1);
}

#[test]
fn stamps_survive_a_leader_change_and_recover_from_wrong_clocks() {
    let mut wan = Wan::stretched();
    wan.ahead_s = [YEAR; 3];
    wan.pass(SECOND);
    assert_eq!(wan.stamp(), (0, YEAR));
    wan.ahead_s = [0; 3];
    wan.call(0, &pb::TransferLeaderRequest { master: "m2".into(), dry_run: false }).unwrap();
    assert_eq!(wan.serving(), Some(1));
    assert!(wan.stamp().1 > YEAR - 10);
    wan.pass(NEW_ERA_AFTER);
    assert_eq!(wan.stamp(), (1, 0));
}
