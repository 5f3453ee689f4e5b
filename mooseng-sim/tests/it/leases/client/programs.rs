//! Serves program operations: locally where the cores allow it, otherwise through the masters.

use bytes::Bytes;
use mooseng_client::session::{
    Asked, Done, Known, Leads, Left, Looked, OwnChange, ToldAttr, What as Change, When,
};
use mooseng_client::{Caller, DirEntry, DirPage, NewNode};
use mooseng_protocol::{convert, pb};
use mooseng_types::{Attr, FileKind, FileName, FsError, InodeId, NewObject, SetAttr};
use prost::Message as _;

use super::super::operation::{Answer, Op};
use super::super::{DIRECTORIES, NAME, wall};
use super::{Client, What};

fn name() -> FileName {
    FileName::parse(NAME).unwrap()
}

fn node() -> NewNode {
    NewNode { kind: FileKind::File, mode: 0o644, rdev: 0, target: Vec::new(), caller: Caller::default() }
}

fn attributes(attr: &Attr) -> Answer {
    Answer::Attributes(attr.mode, attr.size)
}

fn leads(page: &DirPage) -> Answer {
    let entry = page.entries.iter().find(|entry| entry.name == NAME);
    Answer::Leads(entry.map(|entry| entry.inode.raw()))
}

fn told(reply: &pb::AttrReply) -> ToldAttr {
    let (leased, delegated) = (reply.leased, reply.delegated);
    ToldAttr { attr: convert::attr(reply.attr).unwrap(), leased, delegated }
}

fn left(directories: Option<pb::Directories>, delegated: bool) -> Option<Left> {
    let pb::Directories { attrs, others, .. } = directories?;
    let attrs = attrs.into_iter().map(|attr| convert::attr(Some(attr)).unwrap()).collect();
    Some(Left { attrs, others: others.into_iter().map(InodeId::from_raw).collect(), delegated })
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
            Op::Look(which) => match self.cache.lookup(DIRECTORIES[which], NAME, now) {
                Looked::Found(Known { attr, .. }) => Some(Answer::Leads(Some(attr.inode.raw()))),
                Looked::Absent => Some(Answer::Leads(None)),
                Looked::Unknown => None,
            },
            Op::List(which) => Some(leads(&self.cache.list(DIRECTORIES[which], 0, 9, true, now)?.0)),
            Op::Stat(which) => Some(attributes(&self.cache.attr(DIRECTORIES[which], now)?.attr)),
            _ => self.change(op),
        }
    }

    /// Makes a change locally, if the directory is delegated to this client.
    fn change(&mut self, op: Op) -> Option<Answer> {
        let when = When { asked: self.ask(), wall: wall(self.now) };
        if !self.own.may_change(self.now) {
            return None;
        }
        let name = name();
        let (change, answer) = match op {
            Op::Create(which) => {
                let (place, inode) = ((DIRECTORIES[which], &name), self.own.next_inode(self.now)?);
                let NewNode { kind, mode, rdev, .. } = node();
                let new = NewObject { kind, mode, uid: 0, gid: 0, rdev, target_bytes: 0 };
                let made = self.cache.make(place, &new, inode, when)?.ctime;
                let what = Change::Make { place: (place.0, name.clone()), node: node(), open: None };
                (OwnChange { inode, made, what }, Answer::Made(inode.raw()))
            }
            Op::Unlink(which) => {
                let directory = DIRECTORIES[which];
                let Done { inode, made, .. } = self.cache.remove_name((directory, &name), false, when)?;
                let what = Change::Remove { place: (directory, name.clone()), is_directory: false };
                (OwnChange { inode, made, what }, Answer::Done)
            }
            Op::Rename(which) => {
                let (from, to) = (DIRECTORIES[which], DIRECTORIES[1 - which]);
                let done = self.cache.move_name((from, &name), (to, &name), true, when)?;
                let Done { inode, replaced, made } = done;
                let what = Change::Move { from: (from, name.clone()), to: (to, name.clone()), replaced };
                (OwnChange { inode, made, what }, Answer::Done)
            }
            Op::Chmod(which, mode) => {
                let (inode, set) = (DIRECTORIES[which], SetAttr { mode: Some(mode), ..SetAttr::default() });
                let (Attr { ctime: made, .. }, takes_rights_away) =
                    self.cache.set_attributes(inode, &set, when)?;
                (
                    OwnChange { inode, made, what: Change::Set { change: set, takes_rights_away } },
                    Answer::Done,
                )
            }
            Op::Look(_) | Op::List(_) | Op::Stat(_) => return None,
        };
        self.own.changed(change, self.now);
        Some(answer)
    }

    /// Asks the masters.
    pub(super) fn ask_for(&mut self, op: Op, begun: Asked) {
        let inode = |which: usize| DIRECTORIES[which].raw();
        let (what, name) = ((What::Op(op), begun), Bytes::from_static(NAME));
        match op {
            Op::Look(which) => self.send(what, move |meta| pb::LookupRequest {
                parent: inode(which),
                name: name.clone(),
                session: meta.session,
                content: false,
            }),
            Op::List(which) => self.send(what, move |meta| pb::ReaddirRequest {
                inode: inode(which),
                entries_max: 9,
                plus: true,
                session: meta.session,
                ..Default::default()
            }),
            Op::Stat(which) => self.send(what, move |meta| pb::GetAttrRequest {
                inode: inode(which),
                session: meta.session,
                delegate: false,
            }),
            Op::Create(which) => self.send(what, move |meta| pb::CreateRequest {
                meta: Some(meta),
                parent: inode(which),
                name: name.clone(),
                kind: FileKind::File.raw().into(),
                mode: node().mode.into(),
                delegate_names: true,
                ..Default::default()
            }),
            Op::Unlink(which) => self.send(what, move |meta| pb::UnlinkRequest {
                meta: Some(meta),
                parent: inode(which),
                name: name.clone(),
                delegate_names: true,
            }),
            Op::Rename(which) => {
                self.moved = match self.cache.lookup(DIRECTORIES[which], NAME, self.now) {
                    Looked::Found(known) => Some(known.attr.inode),
                    Looked::Absent | Looked::Unknown => None,
                };
                self.send(what, move |meta| pb::RenameRequest {
                    meta: Some(meta),
                    parent: inode(which),
                    name: name.clone(),
                    new_parent: inode(1 - which),
                    new_name: name.clone(),
                    delegate_names: true,
                    ..Default::default()
                });
            }
            Op::Chmod(which, mode) => self.send(what, move |meta| {
                let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
                pb::SetAttrRequest::new(meta, DIRECTORIES[which], change)
            }),
        }
    }

    /// Applies the masters' reply, as the mount does.
    pub(super) fn learn(&mut self, op: Op, begun: Asked, reply: Result<Bytes, FsError>) -> Answer {
        match op {
            Op::Look(which) => self.looked(DIRECTORIES[which], begun, reply),
            Op::List(which) => {
                let page = page(pb::ReaddirReply::decode(reply.unwrap()).unwrap());
                let now = self.ask();
                self.cache.listed(DIRECTORIES[which], 0, &page, begun, now.stamp, now.at);
                leads(&page)
            }
            Op::Stat(_) => {
                let told = told(&pb::AttrReply::decode(reply.unwrap()).unwrap());
                let now = self.ask();
                self.cache.learn(&told, begun, now.stamp, now.at);
                attributes(&told.attr)
            }
            Op::Chmod(which, _) => {
                let told = told(&pb::AttrReply::decode(reply.unwrap()).unwrap());
                let now = self.ask();
                self.cache.changed(DIRECTORIES[which], Some(&told), begun, now.stamp, now.at);
                Answer::Done
            }
            Op::Create(which) | Op::Unlink(which) | Op::Rename(which) => {
                let to = if matches!(op, Op::Rename(_)) { 1 - which } else { which };
                let both = [which, to].map(|which| DIRECTORIES[which]);
                match reply {
                    Ok(body) => self.names_changed(op, both, begun, body),
                    Err(refusal) => {
                        assert!(matches!(refusal, FsError::Exists | FsError::NotFound), "{op:?}: {refusal}");
                        let now = self.ask();
                        both.into_iter().for_each(|inode| self.cache.forget(inode, now.stamp, now.at));
                        Answer::Refused
                    }
                }
            }
        }
    }

    fn looked(&mut self, directory: InodeId, begun: Asked, reply: Result<Bytes, FsError>) -> Answer {
        let now = self.ask();
        let name = Bytes::from_static(NAME);
        let Ok(body) = reply else {
            self.cache.learn_name((directory, name, Leads::Nowhere), false, begun, now.stamp, now.at);
            return Answer::Leads(None);
        };
        let reply = pb::AttrReply::decode(body).unwrap();
        let told = told(&reply);
        let name = (directory, name, Leads::To(told.attr.inode));
        self.cache.learn_name(name, reply.parent_leased, begun, now.stamp, now.at);
        self.cache.learn(&told, begun, now.stamp, now.at);
        Answer::Leads(Some(told.attr.inode.raw()))
    }

    fn names_changed(&mut self, op: Op, [from, to]: [InodeId; 2], begun: Asked, body: Bytes) -> Answer {
        let name = Bytes::from_static(NAME);
        let (names, left, made, answer) = if let Op::Create(_) = op {
            let reply = pb::AttrReply::decode(body).unwrap();
            let made = told(&reply);
            if reply.names_delegated {
                self.own.permitted();
            }
            let names = vec![(from, name, Leads::To(made.attr.inode))];
            let answer = Answer::Made(made.attr.inode.raw());
            (names, left(reply.directories, reply.names_delegated), Some(made), answer)
        } else {
            let reply = pb::NamesReply::decode(body).unwrap();
            if reply.names_delegated {
                self.own.permitted();
            }
            let left = left(reply.directories, reply.names_delegated).filter(|left| !left.others.is_empty());
            let moved =
                self.moved.filter(|moved| left.as_ref().is_some_and(|left| left.others.contains(moved)));
            let mut names = vec![(from, name.clone(), Leads::Nowhere)];
            if from != to {
                names.push((to, name, moved.map_or(Leads::Somewhere, Leads::To)));
            }
            (names, left, None, Answer::Done)
        };
        let now = self.ask();
        match left {
            Some(left) => self.cache.names_changed(names, &left, made.as_ref(), begun, now.stamp, now.at),
            // Anything may have changed.
            None => self.cache.begin_anew(),
        }
        answer
    }
}
