//! The model: what each path must hold, and what a restore of a backup may show. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::suite::sparse_file::SparseFile;

/// An index into the objects. Histories show it as `#N`.
pub(super) type Id = usize;

/// The directory with many empty files.
pub(super) const CROWD: &str = "crowd";
/// Files have data only this near to their start, and half as near to their end.
pub(super) const WINDOW: u64 = 6 << 20;

/// A regular file.
#[derive(Clone, Default)]
pub(super) struct Object {
    pub(super) content: SparseFile,
    /// The owner, who is also the group.
    pub(super) owner: u32,
    pub(super) mode: u32,
    /// Counts the changes of its content, and its removals.
    pub(super) changes: u64,
    /// The live file that a snapshot has made it from.
    pub(super) origin: Option<Id>,
    /// It was in a snapshot that has been removed.
    pub(super) is_gone: bool,
}

impl Object {
    /// Whether a user may read it, and also write if that is wanted. Groups have the rights of all others.
    pub(super) fn allows(&self, user: u32, writes: bool) -> bool {
        let (rights, wanted) =
            (if user == self.owner { self.mode >> 6 } else { self.mode }, if writes { 6 } else { 4 });
        user == 0 || rights & wanted == wanted
    }

    /// Returns the ranges that may have data. The last one reaches beyond the end.
    pub(super) fn windows(&self) -> Vec<Range<u64>> {
        let end = self.content.size() + 1;
        [0..end.min(WINDOW), WINDOW.max(end.saturating_sub(WINDOW / 2))..end]
            .into_iter()
            .filter(|it| !it.is_empty())
            .collect()
    }
}

/// The tree, with its snapshots.
#[derive(Clone, Default)]
pub(super) struct Tree {
    pub(super) objects: Vec<Object>,
    pub(super) names: BTreeMap<String, Id>,
    /// The names in each crowded directory.
    pub(super) crowds: BTreeMap<String, BTreeSet<String>>,
    pub(super) snapshots: BTreeSet<String>,
}

pub(super) fn is_live(path: &str) -> bool {
    !path.starts_with(".snapshots/")
}

impl Tree {
    /// Gives a path to a new object.
    pub(super) fn create(&mut self, path: &str, object: Object) -> Id {
        self.objects.push(object);
        self.link(path, self.objects.len() - 1);
        self.objects.len() - 1
    }

    pub(super) fn link(&mut self, path: &str, id: Id) {
        self.unlink(path);
        self.names.insert(path.into(), id);
    }

    /// Removes a name. Returns its object, if that has no other.
    pub(super) fn unlink(&mut self, path: &str) -> Option<Id> {
        let id = self.names.remove(path).filter(|id| self.names.values().all(|other| other != id))?;
        self.objects[id].changes += 1;
        Some(id)
    }

    pub(super) fn take_snapshot(&mut self, name: &str) {
        let live: Vec<_> = self
            .names
            .iter()
            .filter(|(path, _)| is_live(path))
            .map(|(path, id)| (path.clone(), *id))
            .collect();
        for (path, id) in live {
            self.create(
                &format!(".snapshots/{name}/{path}"),
                Object { origin: Some(id), ..self.objects[id].clone() },
            );
        }
        if let Some(crowd) = self.crowds.get(CROWD).cloned() {
            self.crowds.insert(format!(".snapshots/{name}/{CROWD}"), crowd);
        }
        self.snapshots.insert(name.into());
    }

    pub(super) fn remove_snapshot(&mut self, name: &str) {
        let prefix = format!(".snapshots/{name}/");
        for (_, id) in self.names.extract_if(.., |path, _| path.starts_with(&prefix)) {
            self.objects[id].is_gone = true;
            self.objects[id].changes += 1;
        }
        self.crowds.retain(|path, _| !path.starts_with(&prefix));
        self.snapshots.remove(name);
    }
}

/// The tree at a backup, and all that was written since.
pub(super) struct Backup {
    pub(super) tree: Tree,
    pub(super) writes: Vec<(Id, u64, Vec<u8>)>,
}

impl Backup {
    /// Returns the offset of a byte that the object has not had since the backup. Any may have been zeroed. A file
    /// in a snapshot may have the later bytes of its origin.
    pub(super) fn foreign_byte(&self, id: Id, offset: u64, read: &[u8]) -> Option<u64> {
        let old = self.tree.objects[id].content.read(offset, read.len() as u64);
        let file = self.tree.objects[id].origin.unwrap_or(id);
        let writes: Vec<_> = self.writes.iter().filter(|write| write.0 == file).collect();
        let is_own = |at: u64, byte: &u8| {
            let has_it = |(_, start, bytes): &&(Id, u64, Vec<u8>)| {
                at.checked_sub(*start).and_then(|at| bytes.get(at as usize)) == Some(byte)
            };
            *byte == 0 || old.get((at - offset) as usize) == Some(byte) || writes.iter().any(has_it)
        };
        // A prime stride samples every page.
        (offset..).zip(read).step_by(61).find(|(at, byte)| !is_own(*at, byte)).map(|(at, _)| at)
    }
}

/// Describes how a read differs from the expected bytes.
pub(super) fn difference(offset: u64, expected: &[u8], read: &[u8]) -> Option<String> {
    let wrong =
        (expected != read).then(|| expected.iter().zip(read).position(|(one, other)| one != other))?;
    let (from, wanted, got) = (offset, expected.len(), read.len());
    Some(match wrong {
        None => {
            // A zero points to the kernel's padding of a short read, and another byte to a stale page.
            let excess = read.get(wanted).map(|byte| format!(", the first extra one is {byte}"));
            format!("wrong length: {got} bytes instead of {wanted} from {from}{}", excess.unwrap_or_default())
        }
        Some(at) if read[at] == 0 => {
            format!("wrong zeros: at {} in {got} bytes from {from}", from + at as u64)
        }
        Some(at) => format!("wrong bytes: at {} in {got} bytes from {from}", from + at as u64),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_file_may_have_only_its_own_bytes() {
        let mut tree = Tree::default();
        let [own, other] = ["a", "b"].map(|path| tree.create(path, Object::default()));
        tree.objects[own].content.write(0, &[1; 200]);
        let backup = Backup { tree, writes: vec![(own, 50, vec![2; 50]), (other, 0, vec![3; 200])] };
        let found = |byte| backup.foreign_byte(own, 0, &[vec![1; 50], vec![byte; 50]].concat());
        assert_eq!([0, 1, 2, 3].map(found), [None, None, None, Some(61)]);
    }
}
