//! Delegated operations of a client (see docs/design/leases.md).

use std::time::Duration;

use mooseng_client::messages::names::{own_answer, own_change};
use mooseng_client::session::{
    Asked, Done, Kind, MetaCache, OwnAnswer, OwnChange, OwnChanges, Place, RefusedChange, What, When,
};
use mooseng_client::{Caller, NewNode};
use mooseng_protocol::pb;
use mooseng_types::{FileKind, FileName, InodeId, NewObject, SetAttr, TimeNs};

use super::beliefs::told;
use super::call::Attr;
use super::process::{Process, Result};
use crate::clock::EPOCH;
use crate::plant::Plant;

/// An acknowledgement and the master to send it to.
type Confirm = (u64, pb::AcknowledgeForgetRequest);

/// Polling interval for due work.
const LOOK: Duration = Duration::from_millis(5);

fn place_of((directory, name): (u64, &str)) -> Option<Place> {
    Some((InodeId::from_raw(directory), FileName::parse(name.as_bytes()).ok()?))
}

impl Process {
    /// Creates an object locally, if the directory is delegated to this client.
    pub(super) fn make_late(
        &self,
        place: (u64, &str),
        (kind, mode): (FileKind, u32),
        open: Option<u64>,
    ) -> Option<Attr> {
        let (place, mode) = (place_of(place)?, u16::try_from(mode).ok()?);
        self.change_late(|cache, changes, when| {
            let inode = changes.next_inode(when.asked.at)?;
            let new = NewObject { kind, mode, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
            let attr = cache.make((place.0, &place.1), &new, inode, when)?;
            let node = NewNode { kind, mode, rdev: 0, target: Vec::new(), caller: Caller::default() };
            let what = What::Make { place, node, open };
            Some((OwnChange { inode, made: attr.ctime, what }, attr.into()))
        })
    }

    /// Removes a name locally under a delegation.
    pub(super) fn remove_late(&self, place: (u64, &str), is_directory: bool) -> Option<()> {
        let place = place_of(place)?;
        self.change_late(|cache, _, when| {
            let Done { inode, made, .. } = cache.remove_name((place.0, &place.1), is_directory, when)?;
            Some((OwnChange { inode, made, what: What::Remove { place, is_directory } }, ()))
        })
    }

    /// Moves a name locally under a delegation.
    pub(super) fn move_late(&self, from: (u64, &str), to: (u64, &str)) -> Option<()> {
        let (from, to) = (place_of(from)?, place_of(to)?);
        self.change_late(|cache, _, when| {
            let done = cache.move_name((from.0, &from.1), (to.0, &to.1), true, when)?;
            let Done { inode, replaced, made } = done;
            Some((OwnChange { inode, made, what: What::Move { from, to, replaced } }, ()))
        })
    }

    /// Changes attributes locally under a delegation.
    pub(super) fn set_late(&self, object: InodeId, change: SetAttr) -> Option<Attr> {
        self.change_late(|cache, _, when| {
            let (attr, takes_rights_away) = cache.set_attributes(object, &change, when)?;
            let what = What::Set { change, takes_rights_away };
            Some((OwnChange { inode: object, made: attr.ctime, what }, attr.into()))
        })
    }

    /// Requests the delegation of a file or directory.
    pub(super) async fn ask_to_own(&self, object: InodeId) -> Result<bool> {
        let asked = self.ask();
        {
            let memory = &mut *self.memory();
            if !memory.own.want_to_own(&mut memory.cache, object, asked.at) {
                return Ok(false);
            }
        }
        let ask = |session| pb::GetAttrRequest { inode: object.raw(), session, delegate: true };
        let Some(told) = told(&self.query_now("getattr", ask).await?) else { return Ok(false) };
        let now = self.ask();
        self.memory().cache.left_object(&told, asked, now.stamp, now.at);
        Ok(told.delegated)
    }

    fn change_late<T>(
        &self,
        change: impl FnOnce(&mut MetaCache, &OwnChanges<Confirm>, When) -> Option<(OwnChange, T)>,
    ) -> Option<T> {
        let when = When { asked: self.ask(), wall: self.wall() };
        let memory = &mut *self.memory();
        if !memory.own.may_change(when.asked.at) {
            return None;
        }
        let (change, result) = change(&mut memory.cache, &memory.own, when)?;
        memory.own.changed(change, when.asked.at);
        Some(result)
    }

    /// Returns the number of delegated operations performed.
    pub(super) fn changes(&self) -> u64 {
        self.memory().own.count()
    }

    /// Whether the masters have the first `count` operations.
    pub(super) fn is_told(&self, count: u64) -> bool {
        self.memory().own.is_told(count)
    }

    /// The time of day.
    pub(super) fn wall(&self) -> TimeNs {
        TimeNs::from_timespec(EPOCH, 0)
            .plus_ms(u64::try_from(self.port.now().as_millis()).unwrap_or(u64::MAX))
    }

    /// Sends all earlier delegated operations to the masters and waits for completion.
    pub(super) async fn tell_changes(&self) -> Result<()> {
        let count = self.memory().own.count();
        while !self.memory().own.is_told(count) {
            let Some(changes) = self.memory().own.begin() else {
                self.port.sleep(LOOK).await;
                continue;
            };
            let begun = self.ask();
            let changes: Vec<pb::BatchChange> = changes.iter().map(own_change).collect();
            let request = |meta| pb::BatchRequest { meta: Some(meta), changes: changes.clone() };
            let answers: Vec<OwnAnswer> =
                match Box::pin(self.numbered(Kind::Query, "tell what was changed", request)).await {
                    Ok(reply) => reply.answers.into_iter().map(own_answer).collect(),
                    Err(error) => {
                        let now = self.port.now();
                        self.memory().own.failed(now);
                        return Err(error);
                    }
                };
            self.answered(&answers, begun);
        }
        Ok(())
    }

    fn answered(&self, answers: &[OwnAnswer], begun: Asked) {
        let now = self.ask();
        let refused = {
            let memory = &mut *self.memory();
            memory.own.answered(&mut memory.cache, answers, begun, now)
        };
        if let Some(RefusedChange { change, error, .. }) = refused {
            // Only a client that lost contact can conflict with another client's change.
            self.port.note(|| format!("{change:?} was refused: {error}"));
            if self.memory().touch.lasts_since(Duration::ZERO, now.at) {
                self.oracle
                    .borrow_mut()
                    .accuse(format!("no_lost_name: {change:?}, made here, was refused: {error}"));
            }
        }
        self.say_told();
    }

    /// Sends this acknowledgement once the masters have all delegated operations.
    pub(super) fn confirm_told(&self, master: u64, request: pb::AcknowledgeForgetRequest) {
        if self.plant == Some(Plant::ConfirmUntold) {
            return self.port.tell_master(master, &request);
        }
        self.memory().own.confirm((master, request));
        self.say_told();
    }

    fn say_told(&self) {
        let confirmed = self.memory().own.take_confirmed();
        confirmed.into_iter().for_each(|(master, request)| self.port.tell_master(master, &request));
    }

    /// Returns the directories with unsent operations, for a new leader.
    pub(super) fn untold_directories(&self) -> Vec<u64> {
        self.memory().own.directories().iter().map(|inode| inode.raw()).collect()
    }

    /// Sends due operations and reserves inode numbers, indefinitely.
    pub(super) async fn keep_telling(self) {
        loop {
            self.port.sleep(LOOK).await;
            if self.memory().own.wants_numbers() {
                let request = |meta| pb::ReserveInodesRequest { meta: Some(meta) };
                if let Ok(reply) = self.numbered(Kind::Query, "reserve inode numbers", request).await {
                    self.memory().own.reserved(InodeId::from_raw(reply.first), reply.count);
                }
            }
            let now = self.port.now();
            if self.memory().own.due().is_some_and(|due| due <= now) {
                // Operations that failed to send are retried.
                drop(self.tell_changes().await);
            }
        }
    }
}
