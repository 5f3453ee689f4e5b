//! Compares the state machine with the naive model and with another replica.

mod snapshot;
mod strategies;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{
    CHUNK_SIZE, CellId, ChunkId, ChunkIndex, ChunkVersion, ClassId, ClassName, FileKind, FormatVersion,
    FsError, Goal, InodeId, RequestId, SessionId, SetAttr, StorageClass, TimeNs,
};
use proptest::collection::vec;
use proptest::prelude::*;

use self::strategies::{cells, name_ops, ops, small_ops};
use crate::check::check;
use crate::command::{
    AttrCommand, ClassCommand, ClusterCommand, Command, CommandBatch, ContentCommand, Entry, LeaseChanges,
    NameCommand, RenameMode, RepairCommand, Request, TrashCommand, XattrMode,
};
use crate::model::{KEPT, Model, Op};
use crate::op::index::INDEX_MAX;
use crate::reply::Reply;
use crate::state::MetaState;
use crate::store::{Batch, MetaStore};
use crate::testing::{World, again, committed};

const CLIENTS: [u8; 2] = [11, 12];

/// The model's object with this number.
fn object(world: &World, number: u64) -> InodeId {
    InodeId::of_cell(world.state.cell(), number).unwrap()
}

/// Builds the command for an op, taking chunk ids and versions from the state.
fn command(world: &World, sessions: &[SessionId; 2], op: &Op) -> Command {
    let id = |number| object(world, number);
    match *op {
        Op::Create { parent, name, kind } => World::create(id(parent), name, kind).into(),
        Op::Link { inode, parent, name } => {
            NameCommand::Link { inode: id(inode), new_parent: id(parent), new_name: World::name(name) }.into()
        }
        Op::Unlink { parent, name } => World::unlink(id(parent), name).into(),
        Op::Rmdir { parent, name } => World::rmdir(id(parent), name).into(),
        Op::Rename { from, to, mode } => NameCommand::Rename {
            parent: id(from.0),
            name: World::name(from.1),
            new_parent: id(to.0),
            new_name: World::name(to.1),
            mode,
        }
        .into(),
        Op::Chmod { inode, mode } => {
            let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
            AttrCommand::SetAttr { inode: id(inode), change, session: None }.into()
        }
        Op::Truncate { inode, size, session } => {
            World::truncate(id(inode), size, session.map(|session| sessions[session])).into()
        }
        Op::SetXattr { inode, name, mode } => {
            let (name, value) = (Bytes::from_static(name.as_bytes()), Bytes::from_static(b"value"));
            AttrCommand::SetXattr { inode: id(inode), name, value, mode }.into()
        }
        Op::RemoveXattr { inode, name } => {
            AttrCommand::RemoveXattr { inode: id(inode), name: Bytes::from_static(name.as_bytes()) }.into()
        }
        Op::Grant { session, inode, index } => {
            World::grant_by(sessions[session], id(inode), index, &[]).into()
        }
        Op::Commit { session, inode, index, size, release, stale } => {
            let index = ChunkIndex::from_raw(index);
            let found = world.state.tables.chunk_at(id(inode), index);
            let (chunk, granted) = found.map_or((0, 0), |(chunk, row)| (chunk.raw(), row.granted.raw()));
            let version = ChunkVersion::from_raw(granted + u32::from(stale));
            let chunk = committed(index, ChunkId::from_raw(chunk), version, release);
            let (session, inode) = (sessions[session], id(inode));
            ContentCommand::CommitWrite {
                session,
                inode,
                size_at_least: size,
                mtime: None,
                chunks: vec![chunk],
            }
            .into()
        }
        Op::Inline { inode, offset, length } => ContentCommand::WriteInline {
            inode: id(inode),
            offset,
            append: false,
            data: vec![b'x'; length].into(),
        }
        .into(),
        Op::Release { session, inode, index } => {
            let (session, indexes) = (sessions[session], vec![ChunkIndex::from_raw(index)]);
            ContentCommand::ReleaseLease { session, inode: id(inode), indexes }.into()
        }
        Op::Close { session } => ClusterCommand::CloseSession { session: sessions[session] }.into(),
        Op::Reap { inode } => RepairCommand::ReapOrphans { inodes: vec![id(inode)] }.into(),
        Op::Restore { .. } | Op::Purge { .. } => trash_command(world, op).into(),
        Op::Raise { to } => ClusterCommand::RaiseLevel { level: FormatVersion::from_raw(to) }.into(),
        Op::CreateClass { .. } | Op::RemoveClass { .. } | Op::SetClass { .. } => {
            class_command(world, op).into()
        }
        Op::Index => ClusterCommand::IndexChunks { from: ChunkId::from_raw(0), count: INDEX_MAX }.into(),
    }
}

fn trash_command(world: &World, op: &Op) -> TrashCommand {
    match *op {
        Op::Restore { inode, parent, name } => {
            let [inode, parent] = [inode, parent].map(|number| object(world, number));
            TrashCommand::Restore { inode, parent, name: World::name(name) }
        }
        Op::Purge { inode } => TrashCommand::Purge { inodes: vec![object(world, inode)] },
        _ => unreachable!("not on the trash: {op:?}"),
    }
}

fn class_command(world: &World, op: &Op) -> ClassCommand {
    match *op {
        Op::CreateClass { name } => {
            let class = StorageClass {
                trash_retention_s: u32::from(name == KEPT),
                ..StorageClass::new(ClassName::parse(name).unwrap(), Goal::any(2))
            };
            ClassCommand::Create { class: Box::new(class) }
        }
        Op::RemoveClass { id } => ClassCommand::Remove { id: ClassId::from_raw(id) },
        Op::SetClass { id, inodes } => ClassCommand::Set {
            id: ClassId::from_raw(id),
            inodes: inodes.map(|inode| object(world, inode)).to_vec(),
        },
        _ => unreachable!("{op:?} is not about a class"),
    }
}

fn compare(world: &World, model: &Model) -> Result<(), TestCaseError> {
    let state = &world.state;
    for (&inode, node) in &model.nodes {
        let id = object(world, inode);
        let attr = state
            .namespace()
            .attributes(id)
            .map_err(|error| TestCaseError::fail(format!("{id}: {error}")))?;
        prop_assert_eq!((attr.kind, attr.mode), (node.kind, node.mode));
        prop_assert_eq!(attr.nlink as usize, model.nlink(inode), "links of {}", id);
        prop_assert_eq!(attr.size, model.size(inode), "size of {}", id);
        prop_assert_eq!(state.namespace().is_orphan(id), model.orphan(inode) && node.trashed.is_none());
        let trashed = state.tables.trashed(id).map(|row| (row.parent, row.name));
        let wanted = node.trashed.map(|(parent, name)| (object(world, parent), World::name(name)));
        prop_assert_eq!(trashed, wanted);
        prop_assert_eq!(state.goals().class_of(id).unwrap().raw(), node.class);
        prop_assert_eq!(state.namespace().inline(id).unwrap_or_default(), Bytes::from(node.inline.clone()));
        let xattrs: BTreeSet<Bytes> =
            node.xattrs.iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
        prop_assert_eq!(attr.no_xattrs, xattrs.is_empty());
        prop_assert_eq!(
            state.namespace().listxattr(id).unwrap().into_iter().collect::<BTreeSet<_>>(),
            xattrs
        );
        if node.kind == FileKind::Directory {
            let listing = state.namespace().readdir(id, 0, usize::MAX).unwrap();
            let listed: BTreeSet<_> =
                listing.entries.iter().map(|entry| (entry.name.clone(), entry.inode)).collect();
            let wanted = node.entries.iter().map(|(name, &to)| (World::name(name), object(world, to)));
            prop_assert_eq!(listed, wanted.collect::<BTreeSet<_>>());
        }
        if node.kind == FileKind::File {
            let located = state.chunk_table().locate(id, ChunkIndex::from_raw(0), u32::MAX).unwrap();
            let places: Vec<_> =
                located.iter().map(|(index, _, row)| (index.raw(), row.lease.is_some())).collect();
            let wanted: Vec<_> = node.chunks.iter().map(|(&index, lease)| (index, lease.is_some())).collect();
            prop_assert_eq!(places, wanted);
        }
    }
    prop_assert_eq!(state.totals().inodes, model.nodes.len() as u64);
    let classes: Vec<_> =
        state.goals().classes().into_iter().map(|(id, class)| (id.raw(), class.name)).collect();
    let wanted = model.classes.iter().map(|(id, name)| (*id, ClassName::parse(name).unwrap()));
    prop_assert_eq!(classes, wanted.collect::<Vec<_>>());
    prop_assert_eq!(state.chunk_table().is_indexed(), model.indexed);
    Ok(())
}

/// All leases.
fn holders(world: &World) -> Vec<(InodeId, ChunkId, SessionId)> {
    let chunks = world.state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
    chunks.into_iter().filter_map(|(chunk, row)| Some((row.inode, chunk, row.lease?))).collect()
}

/// Runs the ops on a state of this cell and on the model, and returns the commands.
fn run_beside_model(cell: CellId, ops: &[Op]) -> Result<Vec<Command>, TestCaseError> {
    let mut world = World::of(cell);
    let mut sessions = CLIENTS.map(|client| world.open(client));
    let mut model = Model::new();
    let mut commands = Vec::new();
    for op in ops {
        let command = command(&world, &sessions, op);
        commands.push(command.clone());
        let expected = model.apply(op);
        let before = world.rows();
        let (conflict, moves) =
            (world.state.session_table().lease_conflict(&command), command.lease_changes());
        let leases = holders(&world);
        let response = world.run(command);
        prop_assert_eq!(
            conflict.is_some(),
            response == Reply::Refused(FsError::LeaseHeld),
            "{:?}: {:?}",
            op,
            conflict
        );
        let moved = |inode: &InodeId| match moves {
            LeaseChanges::None => false,
            LeaseChanges::Of(named) => named == *inode,
            LeaseChanges::Any => true,
        };
        let after = holders(&world);
        let ended = leases.iter().filter(|lease| !after.contains(lease));
        prop_assert!(
            ended.clone().all(|(inode, ..)| moved(inode)),
            "{:?} ended leases without reporting it",
            op
        );
        let outcome = match response {
            Reply::Refused(error) => Err(error),
            _ => Ok(()),
        };
        prop_assert_eq!(outcome, expected, "{:?}", op);
        if outcome.is_err() {
            prop_assert_eq!(world.rows(), before, "{:?} left a trace", op);
        }
        if let Op::Close { session } = *op {
            sessions[session] = world.open(CLIENTS[session]);
            commands.push(
                ClusterCommand::OpenSession { client: [CLIENTS[session]; 16], name: "mount".to_owned() }
                    .into(),
            );
        }
    }
    compare(&world, &model)?;
    let violations = check(&world.state);
    prop_assert!(violations.is_empty(), "{:?}", violations);
    Ok(commands)
}

/// An event that a replica undergoes between commands.
#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    Freeze,
    Flushed,
    SentAgain,
    Restart,
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => Just(Event::Nothing),
        2 => Just(Event::Freeze),
        2 => Just(Event::Flushed),
        1 => Just(Event::SentAgain),
        1 => Just(Event::Restart),
    ]
}

/// A replica that may undergo events between commands.
struct Replica {
    world: World,
    out: Option<Arc<Batch>>,
}

impl Replica {
    fn new(cell: CellId) -> Self {
        let mut world = World::of(cell);
        for client in CLIENTS {
            world.open(client);
        }
        Self { world, out: None }
    }

    fn apply(&mut self, entry: &Entry) -> Reply {
        let index = self.world.state.applied_index() + 1;
        self.world.state.apply_entry(index, entry)
    }

    fn finish_flush(&mut self) {
        if let Some(batch) = self.out.take() {
            self.world.store.write(&batch);
            self.world.state.flushed();
        }
    }

    /// Runs an event after `entry` was applied.
    fn handle(&mut self, event: Event, entry: &Entry, response: &Reply) -> Result<(), TestCaseError> {
        match event {
            Event::Nothing => {}
            Event::Freeze => self.out = self.world.state.freeze().or(self.out.take()),
            Event::Flushed => self.finish_flush(),
            Event::SentAgain => {
                let second = self.apply(entry);
                prop_assert_eq!(second, self.replayed(response));
            }
            Event::Restart => {
                self.finish_flush();
                self.world.flush();
                let store = Arc::clone(&self.world.store);
                self.world.state = MetaState::open(store, self.world.state.cell()).unwrap();
            }
        }
        Ok(())
    }

    /// Returns a reply as this replica's format version stores it.
    fn replayed(&self, response: &Reply) -> Reply {
        let has_classes = self.world.state.format_version() >= FormatVersion::PACKED;
        if has_classes { again(response) } else { again(response).without_classes() }
    }

    /// Everything that replicas must agree on.
    fn end(mut self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.finish_flush();
        self.world.flush();
        self.world.stored()
    }
}

fn entries(commands: Vec<Command>, session: SessionId) -> Vec<Entry> {
    let with = |(i, command)| {
        let seq = i as u64 + 1;
        let id = RequestId { session, seq };
        let request = Some(Request { id, acked_below: seq.saturating_sub(3) });
        Entry { stamp: TimeNs::from_raw(seq as i64), request, command }
    };
    commands.into_iter().enumerate().map(with).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1000) })]

    #[test]
    fn state_machine_matches_model(cell in cells(), ops in ops()) {
        run_beside_model(cell, &ops)?;
    }

    /// A batch equals its commands run individually with the same timestamp, up to the first refusal.
    #[test]
    fn batch_applies_in_order_until_first_refusal(
        cell in cells(),
        ops in ops(),
        changes in vec(prop_oneof![3 => name_ops(), 1 => small_ops()], 1..8),
    ) {
        let prepared = || {
            let mut world = World::of(cell);
            let sessions = CLIENTS.map(|client| world.open(client));
            world.done(ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY });
            for op in ops.iter().filter(|op| !matches!(op, Op::Close { .. })) {
                let command = command(&world, &sessions, op);
                world.run(command);
            }
            (world, sessions)
        };
        let (mut alone, sessions) = prepared();
        let (mut together, _) = prepared();
        let commands: Vec<Command> = changes.iter().map(|op| command(&alone, &sessions, op)).collect();
        let entry = |command| Entry { stamp: TimeNs::from_raw(7_000), request: None, command };
        let mut replies = Vec::new();
        for command in &commands {
            let reply = alone.state.apply_entry(alone.state.applied_index() + 1, &entry(command.clone()));
            let refused = matches!(reply, Reply::Refused(_));
            replies.push(reply);
            if refused {
                break;
            }
        }
        let batch = CommandBatch::new(commands).unwrap().into();
        let reply = together.state.apply_entry(together.state.applied_index() + 1, &entry(batch));
        prop_assert_eq!(reply, Reply::Batch(replies));
        // The comparison excludes the store's own rows: the applied index and the hash.
        let rows = |world: &World| {
            let mut rows = world.rows().0;
            rows.retain(|key, _| !key.starts_with(b"m"));
            rows
        };
        prop_assert_eq!(rows(&alone), rows(&together));
    }

    /// One replica only applies entries. The other also freezes, flushes, restarts and receives duplicate entries.
    #[test]
    fn replicas_converge_across_flushes_and_restarts(
        cell in cells(),
        ops in ops(),
        events in vec(events(), 100),
    ) {
        let commands = run_beside_model(cell, &ops)?;
        let (mut undisturbed, mut busy) = (Replica::new(cell), Replica::new(cell));
        for (entry, &event) in entries(commands, undisturbed.world.session).iter().zip(events.iter().cycle()) {
            let response = undisturbed.apply(entry);
            let other = busy.apply(entry);
            prop_assert_eq!(&response, &other);
            if response != Reply::Refused(FsError::LeaseHeld) {
                let stored = busy.world.state.session_table().stored_reply(entry.request.unwrap().id);
                prop_assert_eq!(stored, Some(busy.replayed(&response)));
            }
            busy.handle(event, entry, &response)?;
            if matches!(event, Event::SentAgain) {
                // The duplicate also takes a log index, without changing anything.
                undisturbed.world.state.skip(undisturbed.world.state.applied_index() + 1);
            }
            prop_assert_eq!(undisturbed.world.state.digest(), busy.world.state.digest());
        }
        let violations = check(&busy.world.state);
        prop_assert!(violations.is_empty(), "{:?}", violations);
        prop_assert_eq!(undisturbed.end(), busy.end());
    }
}
