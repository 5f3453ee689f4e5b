//! Workload of a mount with a chosen consistency level: it changes its own counter through the leader, and reads all
//! counters through the production read router. The oracle checks each read against the level.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use mooseng_client::rpc::ReadRouter;
use mooseng_protocol::pb;
use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_protocol::status::CallError;
use mooseng_types::{Consistency, FsError, InodeId, SetAttr, SetTime, TimeNs};
use prost::Message as _;

use super::call::Attr;
use super::process::Process;
use super::rpc::number_of;
use super::{Client, Expired};
use crate::bug::Bug;
use crate::master::address;
use crate::net::NodeAddr;
use crate::oracle::{Level, Read, Value};

/// Number of most recent counters that are read.
const COUNTERS_READ: usize = 5;
/// How long an `eventual` mount may cache an answer.
const EVENTUAL_CACHE: Duration = Duration::from_secs(1);

/// A mount's level, and what its kernel would cache.
#[derive(Debug)]
pub(super) struct Mount {
    level: Level,
    /// The last value read of each counter, and until when it may be used.
    cache: BTreeMap<usize, (Value, Duration)>,
}

impl Mount {
    /// Gives a process the read router for a level. The masters of the client's own region are the nearest.
    pub(super) fn new(process: &Process, client: usize, masters: u64, level: Level) -> Self {
        let mut router = match (level, process.bug) {
            (Level::Strong, Some(Bug::StrongFromFollower)) => {
                ReadRouter::new(Consistency::Session, Duration::ZERO)
            }
            (Level::Strong, _) => ReadRouter::new(Consistency::Strong, Duration::ZERO),
            (Level::Session, _) => ReadRouter::new(Consistency::Session, Duration::ZERO),
            (Level::Bounded(limit), _) => ReadRouter::new(Consistency::Bounded, limit),
            (Level::Eventual, _) => ReadRouter::new(Consistency::Eventual, EVENTUAL_CACHE),
        };
        let geography = process.oracle.borrow().geography;
        let region_of = |addr| geography.map(|geography| geography.region_of(addr));
        for master in 1..=masters {
            let is_own_region =
                region_of(NodeAddr::Master(master)) == region_of(NodeAddr::Client(client as u64));
            router.reached(&address(master), is_own_region, process.port.rng(|rng| rng.ms(1, 100)));
        }
        process.memory().router = router;
        Self { level, cache: BTreeMap::new() }
    }
}

fn name_of(writer: usize) -> String {
    format!("counter{writer}")
}

/// Returns the value that a reply shows. A new file is empty.
fn value_of(reply: Result<Attr, FsError>) -> Result<Value, FsError> {
    match reply {
        Ok(attr) if attr.size == 0 => Ok(Value::of(1)),
        Ok(attr) => Ok(Value { size: attr.size, mtime: attr.mtime_ns.cast_unsigned() }),
        Err(FsError::NotFound | FsError::Stale) => Ok(Value::of(0)),
        Err(error) => Err(error),
    }
}

impl Client {
    /// Changes and reads counters at random.
    pub(super) async fn use_counters(&mut self) -> Result<Infallible, Expired> {
        let port = self.call.port.clone();
        loop {
            let writers = self.oracle.borrow().counters.newest(COUNTERS_READ);
            match port.rng(|rng| (rng.below(10), rng.pick(&writers).copied())) {
                (0..=1, _) | (_, None) => self.increment().await?,
                (2..=3, _) => self.read_counter(self.incarnation).await,
                (_, Some(writer)) => self.read_counter(writer).await,
            }
            self.record_progress();
            port.sleep(port.rng(|rng| rng.ms(0, 150))).await;
        }
    }

    /// Creates this client's counter, or raises it by one.
    pub(super) async fn increment(&mut self) -> Result<(), Expired> {
        let writer = self.incarnation;
        let inode = self.oracle.borrow().counters.inode(writer);
        let number = self.oracle.borrow_mut().counters.begin(writer);
        let reply = match inode {
            None => self.call.create(self.call.root(), &name_of(writer), false).await?,
            Some(inode) => {
                let mtime = Some(SetTime::At(TimeNs::from_raw(number.cast_signed())));
                let change = SetAttr { size: Some(number), mtime, ..SetAttr::default() };
                self.call
                    .change(inode, |meta| pb::SetAttrRequest::new(meta, InodeId::from_raw(inode), change))
                    .await?
            }
        };
        if let Some(mount) = &mut self.mount {
            mount.cache.remove(&writer);
        }
        match reply {
            Ok(attr) => self.oracle.borrow_mut().counters.complete(writer, attr.inode, self.call.port.now()),
            Err(error) => {
                self.report_violation(format!("applied_once: change {number} of its counter: {error}"))
            }
        }
        Ok(())
    }

    /// Reads a counter at the mount's level, and checks the value.
    pub(super) async fn read_counter(&mut self, writer: usize) {
        let Some(mount) = &self.mount else { return };
        let (level, cached, from) = (mount.level, mount.cache.get(&writer).copied(), self.call.port.now());
        let bug = self.call.process.bug;
        let value = match cached {
            Some((value, until)) if from < until || bug == Some(Bug::CacheForever) => value,
            _ => {
                let (reply, ttl) = self.fetch_counter(writer, level).await;
                let mut value = match value_of(reply) {
                    Ok(value) => value,
                    Err(error) => {
                        return self.report_violation(format!("no_lost_name: counter {writer}: {error}"));
                    }
                };
                if let (Some(Bug::MergeAttributes), Some((earlier, _))) = (bug, cached) {
                    value.mtime = earlier.mtime;
                }
                if let Some(mount) = &mut self.mount {
                    mount.cache.insert(writer, (value, self.call.port.now() + ttl));
                }
                value
            }
        };
        let read = Read { mount: self.incarnation, level, from, to: self.call.port.now(), value };
        let problem = self.oracle.borrow_mut().counters.observe(writer, read);
        problem.into_iter().for_each(|problem| self.report_violation(problem));
    }

    /// Returns a counter's attributes, by its name or its inode, and how long they may be cached.
    async fn fetch_counter(&self, writer: usize, level: Level) -> (Result<Attr, FsError>, Duration) {
        let (call, parent, name) = (&self.call, self.call.root(), name_of(writer));
        let inode =
            self.oracle.borrow().counters.inode(writer).filter(|_| call.port.rng(|rng| rng.chance(500)));
        let query = match inode {
            Some(inode) => Query::GetAttr(pb::GetAttrRequest { inode, ..Default::default() }),
            None => Query::Lookup(pb::LookupRequest {
                parent,
                name: Bytes::from(name.clone()),
                ..Default::default()
            }),
        };
        if let Some(answer) = call.process.follower_read(query).await {
            return answer;
        }
        let reply = match (inode, level) {
            (Some(inode), Level::Strong) => call.cached_getattr(inode).await.0,
            (None, Level::Strong) => call.cached_lookup(parent, &name).await.0,
            (Some(inode), _) => call.getattr(inode).await,
            (None, _) => call.lookup(parent, &name).await,
        };
        (reply, Duration::ZERO)
    }
}

impl Process {
    /// Asks the masters that the router chooses. Returns `None` if the leader must be asked as usual.
    async fn follower_read(&self, query: Query) -> Option<(Result<Attr, FsError>, Duration)> {
        loop {
            let sent = self.port.now();
            let address = self.memory().router.route(sent)?;
            let mut request = self.memory().router.request(&address, query.clone(), sent);
            match self.bug {
                Some(Bug::OmitSeenIndex) => request.seen = None,
                Some(Bug::IgnoreStaleness) => request.consistency = pb::Consistency::Session.into(),
                _ => {}
            }
            let master = number_of(&address);
            let reply =
                self.port.call_master(master, &request, self.port.across(Duration::from_secs(1), 3)).await;
            self.port.note(|| format!("{request:?} to master {master}: {reply:?}"));
            let (router, now) = (&mut self.memory().router, self.port.now());
            match reply {
                Ok(reply) => {
                    let ttl = router.answered(&address, &reply, sent, now);
                    return Some((attr_in(reply), ttl));
                }
                Err(CallError::NotLeader { .. }) if request.consistency() != pb::Consistency::Eventual => {
                    router.redirected(&address, now);
                }
                Err(_) => {
                    self.port.hang_up(master);
                    router.unreachable(&address, now);
                }
            }
        }
    }
}

fn attr_in(reply: pb::FollowerReadReply) -> Result<Attr, FsError> {
    if reply.refusal != 0 {
        return Err(FsError::from_code(reply.refusal));
    }
    pb::AttrReply::decode(reply.reply).ok().and_then(|reply| reply.attr).ok_or(FsError::Io)
}
