//! A naive copy of a namespace, made from live queries or from records.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::{AclKind, ChunkIndex, FileKind, FileName, InodeId};

use crate::key;
use crate::snapshot::{Extent, ObjectId, ObjectRecord, RECORD_BYTES_MAX, Record};
use crate::state::MetaState;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Object {
    head: ObjectRecord,
    xattrs: Vec<(Bytes, Bytes)>,
    extents: Vec<Extent>,
}

/// The objects that are reachable from the root, and their names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::tests) struct Tree {
    objects: BTreeMap<ObjectId, Object>,
    names: BTreeMap<(ObjectId, FileName), (ObjectId, FileKind)>,
}

impl Tree {
    pub(in crate::tests) fn of(state: &MetaState) -> Self {
        let mut tree = Self::default();
        tree.add(state, state.cell().root());
        tree
    }

    fn add(&mut self, state: &MetaState, inode: InodeId) {
        let (id, row) = (ObjectId::of(inode), state.tables.inode(inode).unwrap());
        let head = ObjectRecord {
            inline: state.namespace().inline(inode),
            target: state.namespace().readlink(inode).ok(),
            access_acl: state.tables.rows.get(&key::acl(inode, AclKind::Access)),
            default_acl: state.tables.rows.get(&key::acl(inode, AclKind::Default)),
            ..ObjectRecord::of(id, &row)
        };
        let names = state
            .namespace()
            .listxattr(inode)
            .unwrap()
            .into_iter()
            .filter(|it| AclKind::of_attribute(it).is_none());
        let xattrs =
            names.map(|name| (name.clone(), state.namespace().getxattr(inode, &name).unwrap())).collect();
        let located =
            state.chunk_table().locate(inode, ChunkIndex::from_raw(0), u32::MAX).unwrap_or_default();
        let committed = located.into_iter().filter_map(|(_, chunk, row)| match row.is_uncommitted() {
            false => Some((chunk, row)),
            true => row.below.map(|below| (below.chunk, state.chunk(below.chunk).unwrap())),
        });
        let extents =
            committed.map(|(chunk, row)| Extent::of(state.tables.cuts().content_tag(chunk, &row), &row));
        self.objects.insert(id, Object { head, xattrs, extents: extents.collect() });
        for entry in
            state.namespace().readdir(inode, 0, usize::MAX).map(|listing| listing.entries).unwrap_or_default()
        {
            let kind = state.namespace().attributes(entry.inode).unwrap().kind;
            self.names.insert((id, entry.name), (ObjectId::of(entry.inode), kind));
            self.add(state, entry.inode);
        }
    }

    /// Applies a page, after passing it through the codec.
    pub(in crate::tests) fn apply(&mut self, records: &[Record]) {
        for record in Record::decode_all(&Record::encode_all(records)).unwrap() {
            assert!(record.encode().len() <= RECORD_BYTES_MAX);
            match record {
                Record::Object(head) => {
                    self.objects.insert(head.object, Object { head: *head, xattrs: vec![], extents: vec![] });
                }
                Record::Xattrs { object, xattrs } => {
                    self.objects.get_mut(&object).unwrap().xattrs.extend(xattrs);
                }
                Record::Extents { object, extents } => {
                    self.objects.get_mut(&object).unwrap().extents.extend(extents);
                }
                Record::Name { parent, name, target: Some(target) } => {
                    self.names.insert((parent, name), target);
                }
                Record::Name { parent, name, target: None } => {
                    self.names.remove(&(parent, name));
                }
                Record::Gone { object } => {
                    self.objects.remove(&object);
                }
                Record::Trashed(_) => panic!("this format version ships no trash"),
                Record::Known(_) | Record::Entry(_) => panic!("the cell is not shared"),
            }
        }
    }
}
