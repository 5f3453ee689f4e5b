//! Finds the storage classes of all files and snapshots that hold a chunk, and their goals.
//!
//! Before a row changes, its old value, an *image*, is stored in the *table* of the newest snapshot that needs it. A
//! snapshot reads the first image at or after its own number, or else the live row. One reference to a chunk can thus
//! serve a file and several snapshots, each with another class (docs/design/snapshots.md).

use std::cmp::Reverse;

use mooseng_types::{ChunkId, ClassId, ClassState, Goal, StorageClass, Strictness, TimeNs};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key::{self, tree};
use crate::sharing::{Holder, HolderClasses, Reference};
use crate::tables::Goals;
use crate::tree_snapshot::TreeImage;

impl Goals<'_> {
    /// Like [`Self::goal_for`], with the most redundant goal among all holders. It reads every one of them.
    #[must_use]
    #[doc(hidden)]
    pub fn goal_of(self, chunk: ChunkId, row: &ChunkRow, now: TimeNs) -> Option<(Goal, Strictness)> {
        if !self.may_have_other_holders(row) {
            return self.goal_for(row, now);
        }
        let (classes, _) = self.holder_classes(chunk, row, &[], usize::MAX, now);
        let (goals, strictness) = Goal::combined(self.goals_of_holders(row, &classes, now))?;
        Some((goals.into_iter().next()?, strictness))
    }

    /// Whether a chunk's goal may depend on more than its file: it is shared, or it belongs to a file that a snapshot
    /// may show.
    #[must_use]
    #[doc(hidden)]
    pub fn may_have_other_holders(self, row: &ChunkRow) -> bool {
        let has_snapshots = || !self.tables.trees().tree_snapshots().is_empty();
        row.is_shared() || (!row.is_detached() && has_snapshots())
    }

    /// Returns the classes of up to `limit` of a chunk's references from `cursor` on, and the next cursor. That is
    /// empty if no other holder can have another class.
    #[must_use]
    #[doc(hidden)]
    pub fn holder_classes(
        self,
        chunk: ChunkId,
        row: &ChunkRow,
        cursor: &[u8],
        limit: usize,
        now: TimeNs,
    ) -> (HolderClasses, Vec<u8>) {
        let mut found = HolderClasses::default();
        if !row.is_shared() {
            self.add_classes(Holder::file(row.position()), ClassId::from_raw(0), now, &mut found);
            return (found, Vec::new());
        }
        let prefix = tree::numbered(tree::REFERENCES, chunk.raw());
        let references =
            self.tables.rows.collect(&prefix, &[&prefix, cursor].concat(), limit, |key, value| {
                (Holder::in_key(key), decode::<Reference>(key, value).class)
            });
        for (holder, class) in &references {
            self.add_classes(*holder, *class, now, &mut found);
        }
        let resume = match references.last() {
            Some((holder, _)) if references.len() == limit && self.common_goal().is_none() => {
                key::after(&holder.key(chunk)[prefix.len()..])
            }
            _ => Vec::new(),
        };
        (found, resume)
    }

    /// Returns the different goals of these classes. If a class has holders in several states, the goal that survives
    /// the most losses applies.
    #[must_use]
    #[doc(hidden)]
    pub fn goals_of_holders(
        self,
        row: &ChunkRow,
        classes: &HolderClasses,
        now: TimeNs,
    ) -> Vec<(Goal, Strictness)> {
        // The class that a pin has recorded counts only if no file or snapshot holds the chunk.
        let mut states = Vec::from_iter(classes.states.iter().copied());
        if states.is_empty()
            && let Some(class) = classes.pinned
        {
            states.push((class, ClassState::Keep));
        }
        let goal_of_class = |states: &[(ClassId, ClassState)]| {
            let class = self.class_or_default(states[0].0)?;
            let goals = states.iter().filter_map(|(_, state)| self.goal_in(row, &class, *state, now));
            let (goal, strictness) = goals.min_by_key(|(goal, _)| Reverse(goal.losses_survived()))?;
            Some((self.across_regions(goal), strictness))
        };
        let mut goals =
            Vec::from_iter(states.chunk_by(|one, next| one.0 == next.0).filter_map(goal_of_class));
        goals.sort_unstable();
        goals.dedup();
        goals
    }

    /// Adds the classes of all that read through one reference: its file, and the snapshots back to the previous image
    /// of its position. `recorded` applies if the file is gone.
    fn add_classes(self, holder: Holder, recorded: ClassId, now: TimeNs, found: &mut HolderClasses) {
        let rows = &self.tables.rows;
        let (file, index) = holder.at;
        // A pin is a holder that users do not see, such as the snapshot of a mirror.
        if holder.table >= Holder::PIN {
            found.pinned = Some(recorded);
            return;
        }
        let inode = key::inode(file);
        // The snapshots that read through this reference have the numbers above `after`, up to `last`.
        let last = holder.image_table().unwrap_or(u64::MAX);
        let images =
            if self.tables.trees().tree_snapshots().is_empty() { Vec::new() } else { rows.head(&inode).0 };
        let after = if images.is_empty() {
            0
        } else {
            self.tables.shared_chunks().image_before(&key::file_chunk(file, index), last)
        };
        // Each image of the inode gives the class that some of those snapshots see. The first at or after `last` serves
        // all the remaining ones, so the live inode then does not count.
        for (table, _) in images.into_iter().filter(|(table, _)| *table > after) {
            let image = rows.row::<TreeImage>(&tree::image(table, &inode)).and_then(|image| image.value);
            let state = image.map(|image| self.state_by_age(&decode(&inode, &image), now));
            found.states.extend(state);
            if table >= last && state.is_some() {
                return;
            }
        }
        found.states.insert(match self.tables.inode(file) {
            // A file without a name may be in the trash, which has a goal of its own.
            Some(row) if holder.is_live_file() && row.nlink == 0 => {
                (row.class, self.class_in_use(file, now).map_or(ClassState::Keep, |(_, state)| state))
            }
            Some(row) => self.state_by_age(&row, now),
            None => (recorded, ClassState::Keep),
        });
    }

    /// Returns the class and the state of a file that is not in the trash.
    fn state_by_age(self, file: &InodeRow, now: TimeNs) -> (ClassId, ClassState) {
        let state = |class: StorageClass| class.state_in_use(file.size, now.seconds_since(file.ctime));
        (file.class, self.class(file.class).map_or(ClassState::Keep, state))
    }
}
