//! Serves program operations: locally where the cores allow it, otherwise through the masters.

use bytes::Bytes;
use mooseng_client::cache::{
    AppliedOp, AttrReply, CachedAttr, LookupResult, OpTime, PostOpAttrs, RequestStamp, Target,
};
use mooseng_client::writeback::{DelegatedOp, OpKind as Change};
use mooseng_client::{Caller, DirEntry, DirPage, NewNode};
use mooseng_protocol::{convert, pb};
use mooseng_types::{Attr, FileKind, FileName, FsError, InodeId, NewObject, SetAttr};
use prost::Message as _;

use super::super::operation::{Answer, Op};
use super::super::{DIRECTORIES, NAME, wall};
use super::{CallKind, Client};

fn name() -> FileName {
    FileName::parse(NAME).unwrap()
}

fn node() -> NewNode {
    NewNode { kind: FileKind::File, mode: 0o644, rdev: 0, target: Vec::new(), caller: Caller::default() }
}

fn attributes(attr: &Attr) -> Answer {
    Answer::Attributes(attr.mode, attr.size)
}

fn target(page: &DirPage) -> Answer {
    let entry = page.entries.iter().find(|entry| entry.name == NAME);
    Answer::Target(entry.map(|entry| entry.inode.raw()))
}

fn attr_of(reply: &pb::AttrReply) -> AttrReply {
    let (leased, delegated) = (reply.leased, reply.delegated);
    AttrReply { attr: convert::attr(reply.attr).unwrap(), leased, delegated }
}

fn post_op_attrs(directories: Option<pb::Directories>, delegated: bool) -> Option<PostOpAttrs> {
    let pb::Directories { attrs, others, .. } = directories?;
    let attrs = attrs.into_iter().map(|attr| convert::attr(Some(attr)).unwrap()).collect();
    Some(PostOpAttrs { attrs, others: others.into_iter().map(InodeId::from_raw).collect(), delegated })
}

fn page(reply: pb::ReaddirReply) -> DirPage {
    let entry = |entry: pb::DirEntry| DirEntry {
        inode: InodeId::from_raw(entry.inode),
        kind: convert::kind(entry.kind).unwrap(),
        cookie: entry.cookie,
        attr: entry.attr.map(|attr| convert::attr(Some(attr)).unwrap()),
        leased: entry.leased,
        name: entry.name,
    };
    let entries = reply.entries.into_iter().map(entry).collect();
    DirPage { entries, end: reply.end, parent: InodeId::from_raw(reply.parent), leased: reply.leased }
}

impl Client {
    /// Serves an operation locally, if allowed.
    pub(super) fn answer(&mut self, op: Op) -> Option<Answer> {
        let now = self.now;
        match op {
            Op::Lookup(which) => match self.cache.lookup(DIRECTORIES[which], NAME, now) {
                LookupResult::Found(CachedAttr { attr, .. }) => Some(Answer::Target(Some(attr.inode.raw()))),
                LookupResult::Absent => Some(Answer::Target(None)),
                LookupResult::Unknown => None,
            },
            Op::List(which) => Some(target(&self.cache.list(DIRECTORIES[which], 0, 9, true, now)?.0)),
            Op::Stat(which) => Some(attributes(&self.cache.attr(DIRECTORIES[which], now)?.attr)),
            _ => self.change(op),
        }
    }

    /// Makes a change locally, if the directory is delegated to this client.
    fn change(&mut self, op: Op) -> Option<Answer> {
        let when = OpTime { asked: self.timestamp(), wall: wall(self.now) };
        if !self.delegated_ops.may_change(self.now) {
            return None;
        }
        let name = name();
        let (change, answer) = match op {
            Op::Create(which) => {
                let (place, inode) = ((DIRECTORIES[which], &name), self.delegated_ops.next_inode(self.now)?);
                let NewNode { kind, mode, rdev, .. } = node();
                let new = NewObject { kind, mode, uid: 0, gid: 0, rdev, target_bytes: 0 };
                let made = self.cache.make(place, &new, inode, when)?.ctime;
                let what = Change::Make { place: (place.0, name.clone()), node: node(), open: None };
                (DelegatedOp { inode, made, what }, Answer::Created(inode.raw()))
            }
            Op::Unlink(which) => {
                let directory = DIRECTORIES[which];
                let AppliedOp { inode, made, .. } =
                    self.cache.remove_name((directory, &name), false, when)?;
                let what = Change::Remove { place: (directory, name.clone()), is_directory: false };
                (DelegatedOp { inode, made, what }, Answer::Done)
            }
            Op::Rename(which) => {
                let (from, to) = (DIRECTORIES[which], DIRECTORIES[1 - which]);
                let done = self.cache.move_name((from, &name), (to, &name), true, when)?;
                let AppliedOp { inode, replaced, made } = done;
                let what = Change::Move { from: (from, name.clone()), to: (to, name.clone()), replaced };
                (DelegatedOp { inode, made, what }, Answer::Done)
            }
            Op::Chmod(which, mode) => {
                let (inode, set) = (DIRECTORIES[which], SetAttr { mode: Some(mode), ..SetAttr::default() });
                let (Attr { ctime: made, .. }, takes_rights_away) =
                    self.cache.set_attributes(inode, &set, when)?;
                (
                    DelegatedOp { inode, made, what: Change::Set { change: set, takes_rights_away } },
                    Answer::Done,
                )
            }
            Op::Lookup(_) | Op::List(_) | Op::Stat(_) => return None,
        };
        self.delegated_ops.changed(change, self.now);
        Some(answer)
    }

    /// Asks the masters.
    pub(super) fn send_op(&mut self, op: Op, begun: RequestStamp) {
        let inode = |which: usize| DIRECTORIES[which].raw();
        let (what, name) = (CallKind::Op(op), Bytes::from_static(NAME));
        match op {
            Op::Lookup(which) => self.send(what, begun, move |meta| pb::LookupRequest {
                parent: inode(which),
                name: name.clone(),
                session: meta.session,
                content: false,
            }),
            Op::List(which) => self.send(what, begun, move |meta| pb::ReaddirRequest {
                inode: inode(which),
                entries_max: 9,
                plus: true,
                session: meta.session,
                ..Default::default()
            }),
            Op::Stat(which) => self.send(what, begun, move |meta| pb::GetAttrRequest {
                inode: inode(which),
                session: meta.session,
                delegate: false,
            }),
            Op::Create(which) => self.send(what, begun, move |meta| pb::CreateRequest {
                meta: Some(meta),
                parent: inode(which),
                name: name.clone(),
                kind: FileKind::File.raw().into(),
                mode: node().mode.into(),
                delegate_names: true,
                ..Default::default()
            }),
            Op::Unlink(which) => self.send(what, begun, move |meta| pb::UnlinkRequest {
                meta: Some(meta),
                parent: inode(which),
                name: name.clone(),
                delegate_names: true,
                remover: None,
            }),
            Op::Rename(which) => {
                self.moved = match self.cache.lookup(DIRECTORIES[which], NAME, self.now) {
                    LookupResult::Found(known) => Some(known.attr.inode),
                    LookupResult::Absent | LookupResult::Unknown => None,
                };
                self.send(what, begun, move |meta| pb::RenameRequest {
                    meta: Some(meta),
                    parent: inode(which),
                    name: name.clone(),
                    new_parent: inode(1 - which),
                    new_name: name.clone(),
                    delegate_names: true,
                    ..Default::default()
                });
            }
            Op::Chmod(which, mode) => self.send(what, begun, move |meta| {
                let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
                pb::SetAttrRequest::new(meta, DIRECTORIES[which], change)
            }),
        }
    }

    /// Applies the masters' reply, as the mount does.
    pub(super) fn apply_reply(
        &mut self,
        op: Op,
        begun: RequestStamp,
        reply: Result<Bytes, FsError>,
    ) -> Answer {
        match op {
            Op::Lookup(which) => self.looked(DIRECTORIES[which], begun, reply),
            Op::List(which) => {
                let page = page(pb::ReaddirReply::decode(reply.unwrap()).unwrap());
                let now = self.timestamp();
                self.cache.listed(DIRECTORIES[which], 0, &page, begun, now.stamp, now.at);
                target(&page)
            }
            Op::Stat(_) => {
                let reply_attr = attr_of(&pb::AttrReply::decode(reply.unwrap()).unwrap());
                let now = self.timestamp();
                self.cache.insert_attr(&reply_attr, begun, now.stamp, now.at);
                attributes(&reply_attr.attr)
            }
            Op::Chmod(which, _) => {
                let reply_attr = attr_of(&pb::AttrReply::decode(reply.unwrap()).unwrap());
                let now = self.timestamp();
                self.cache.changed(DIRECTORIES[which], Some(&reply_attr), begun, now.stamp, now.at);
                Answer::Done
            }
            Op::Create(which) | Op::Unlink(which) | Op::Rename(which) => {
                let to = if matches!(op, Op::Rename(_)) { 1 - which } else { which };
                let both = [which, to].map(|which| DIRECTORIES[which]);
                match reply {
                    Ok(body) => self.names_changed(op, both, begun, body),
                    Err(refusal) => {
                        assert!(matches!(refusal, FsError::Exists | FsError::NotFound), "{op:?}: {refusal}");
                        let now = self.timestamp();
                        both.into_iter().for_each(|inode| self.cache.invalidate(inode, now.stamp, now.at));
                        Answer::Refused
                    }
                }
            }
        }
    }

    fn looked(&mut self, directory: InodeId, begun: RequestStamp, reply: Result<Bytes, FsError>) -> Answer {
        let now = self.timestamp();
        let name = Bytes::from_static(NAME);
        let Ok(body) = reply else {
            self.cache.insert_name((directory, name, Target::Nowhere), false, begun, now.stamp, now.at);
            return Answer::Target(None);
        };
        let reply = pb::AttrReply::decode(body).unwrap();
        let reply_attr = attr_of(&reply);
        let name = (directory, name, Target::To(reply_attr.attr.inode));
        self.cache.insert_name(name, reply.parent_leased, begun, now.stamp, now.at);
        self.cache.insert_attr(&reply_attr, begun, now.stamp, now.at);
        Answer::Target(Some(reply_attr.attr.inode.raw()))
    }

    fn names_changed(
        &mut self,
        op: Op,
        [from, to]: [InodeId; 2],
        begun: RequestStamp,
        body: Bytes,
    ) -> Answer {
        let name = Bytes::from_static(NAME);
        let (names, left, made, answer) = if let Op::Create(_) = op {
            let reply = pb::AttrReply::decode(body).unwrap();
            let made = attr_of(&reply);
            if reply.names_delegated {
                self.delegated_ops.permitted();
            }
            let names = vec![(from, name, Target::To(made.attr.inode))];
            let answer = Answer::Created(made.attr.inode.raw());
            (names, post_op_attrs(reply.directories, reply.names_delegated), Some(made), answer)
        } else {
            let reply = pb::NamesReply::decode(body).unwrap();
            if reply.names_delegated {
                self.delegated_ops.permitted();
            }
            let left = post_op_attrs(reply.directories, reply.names_delegated)
                .filter(|left| !left.others.is_empty());
            let moved =
                self.moved.filter(|moved| left.as_ref().is_some_and(|left| left.others.contains(moved)));
            let mut names = vec![(from, name.clone(), Target::Nowhere)];
            if from != to {
                names.push((to, name, moved.map_or(Target::Somewhere, Target::To)));
            }
            (names, left, None, Answer::Done)
        };
        let now = self.timestamp();
        match left {
            Some(left) => self.cache.names_changed(names, &left, made.as_ref(), begun, now.stamp, now.at),
            // Anything may have changed.
            None => self.cache.new_epoch(),
        }
        answer
    }
}
