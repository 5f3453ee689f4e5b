//! Storage class queries.

use std::collections::BTreeSet;

use mooseng_types::{
    ClassId, ClassName, ClassState, FsError, Goal, InodeId, StorageClass, Strictness, TimeNs, Tuning,
};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::decode;
use crate::detached::DetachedGoal;
use crate::inode::InodeRow;
use crate::key;
use crate::tables::Goals;

/// A scan passes this many rows in about the time of one lookup.
const RUN_GAP_MAX: u64 = 16;
/// Starting a scan costs about as much as this many lookups.
const RUN_FILES_MIN: usize = 8;

impl Goals<'_> {
    /// The class with this number.
    #[must_use]
    pub fn class(self, id: ClassId) -> Option<StorageClass> {
        self.tables.row(&key::class(id))
    }

    /// The class with this name.
    #[must_use]
    pub fn class_named(self, name: &ClassName) -> Option<(ClassId, StorageClass)> {
        self.classes().into_iter().find(|(_, class)| class.name == *name)
    }

    /// Returns the number of objects in a class, or `None` for the default class, which is not counted.
    #[must_use]
    pub fn objects_of(self, class: ClassId) -> Option<u64> {
        (class.raw() != 0).then(|| self.object_count(class))
    }

    /// Returns the number of objects in each class that has any, except the default class.
    #[must_use]
    pub fn class_objects(self) -> Vec<(ClassId, u64)> {
        let classes = self.tables.rows.collect(b"z", &[], usize::MAX, |key, _| key::class_at(key));
        let kept = self.tables.rows.collect(key::tree::CLASSES, &[], usize::MAX, |key, _| {
            ClassId::from_raw(key::tree::number(key) as u16)
        });
        let classes: std::collections::BTreeSet<ClassId> = classes.into_iter().chain(kept).collect();
        classes.into_iter().map(|class| (class, self.object_count(class))).collect()
    }

    /// Returns an object's class.
    pub fn class_of(self, inode: InodeId) -> Result<ClassId, FsError> {
        self.tables.need(inode).map(|row| row.class)
    }

    /// Returns the class whose goals apply to an object. For a missing object, or at format versions without classes,
    /// this is the default from the settings. In a cell with a home region, the goals are [confined](Goal::within) to it.
    /// Returns `None` before settings exist.
    #[must_use]
    pub fn class_for(self, inode: InodeId) -> Option<StorageClass> {
        let class = self.tables.inode(inode).map(|row| row.class).unwrap_or(ClassId::from_raw(0));
        self.class_or_default(class)
    }

    /// Like [`Self::class_for`], given a class that may have been removed.
    #[must_use]
    pub fn class_or_default(self, class: ClassId) -> Option<StorageClass> {
        let class = self.class(class).or_else(|| self.class(ClassId::from_raw(0))).or_else(|| {
            let name = ClassName::parse("default").ok()?;
            Some(StorageClass::new(name, Goal::any(self.tables.settings?.copies)))
        })?;
        Some(self.at_home(class))
    }

    /// Returns a class as it applies in this cell.
    #[must_use]
    pub fn at_home(self, class: StorageClass) -> StorageClass {
        let home = self.tables.cells().home_region();
        if home.is_empty() {
            return class;
        }
        let within = |goal: Goal| goal.within(home);
        StorageClass {
            keep: within(class.keep),
            create: class.create.map(within),
            archive: class.archive.map(within),
            trash: class.trash.map(within),
            ..class
        }
    }

    /// Returns the class of a file's written content, and the state whose goal currently applies.
    #[must_use]
    pub fn class_in_use(self, inode: InodeId, now: TimeNs) -> Option<(StorageClass, ClassState)> {
        let class = self.class_for(inode)?;
        if class.trash.is_some()
            && let Some(trashed) = self.tables.trashed(inode)
            && trashed.retention_s() >= class.trash_retention_min_s.into()
        {
            return Some((class, ClassState::Trash));
        }
        if class.archive.is_none() {
            return Some((class, ClassState::Keep));
        }
        let of_file = |row: InodeRow| class.state_in_use(row.size, now.seconds_since(row.ctime));
        let state = self.tables.inode(inode).map_or(ClassState::Keep, of_file);
        Some((class, state))
    }

    /// Returns a chunk's current goal, and the label strictness to use if the goal specifies none.
    ///
    /// An erasure-coded chunk stays encoded while its class uses that code in any state; only a writer needs another
    /// layout. Full copies are encoded once the file has been idle for a while, if that saves space.
    #[must_use]
    pub fn goal_for(self, row: &ChunkRow, now: TimeNs) -> Option<(Goal, Strictness)> {
        self.goal_of_class(row, now).map(|(goal, strictness)| (self.across_regions(goal), strictness))
    }

    /// Returns the goal of all chunks that are not detached, if it is the same for all and at any time: all objects are
    /// in the default class, whose id is 0. It spares a sweep the reading of every file's inode.
    #[must_use]
    #[doc(hidden)]
    pub fn common_goal(self) -> Option<Goal> {
        let goal = self.constant_goal(ClassId::from_raw(0))?;
        if self.class_objects().is_empty() { Some(goal) } else { None }
    }

    /// Like [`Self::common_goal`], for the chunks of these files, if all have one class. It reads runs of neighbouring
    /// inodes in one scan each, and gives up if they are too scattered for that to pay.
    #[must_use]
    #[doc(hidden)]
    pub fn common_goal_of(self, files: &BTreeSet<InodeId>) -> Option<Goal> {
        // A snapshot may have a file in the class that it had then.
        if !self.tables.trees().tree_snapshots().is_empty() {
            return None;
        }
        let class = self.class_of(*files.first()?).ok()?;
        let goal = self.constant_goal(class)?;
        let files = Vec::from_iter(files.iter().map(|file| file.raw()));
        let mut runs = files.chunk_by(|one, next| next - one <= RUN_GAP_MAX);
        // The scan drops each file of the run that has the class. It stops at a file that is missing or has another
        // class, which leaves the run non-empty.
        let has_class = |mut run: &[u64]| {
            let from = key::inode(InodeId::from_raw(run[0]));
            self.tables.rows.scan(&from[..1], &from, &mut |key, value| {
                let inode = key::number_at(key, 1);
                if inode == run[0] && decode::<InodeRow>(key, value).class == class {
                    run = &run[1..];
                }
                run.first().is_some_and(|next| inode < *next)
            });
            run.is_empty()
        };
        let scans_pay = runs.clone().count() <= files.len() / RUN_FILES_MIN;
        (scans_pay && runs.all(has_class)).then_some(goal)
    }

    /// Returns the goal of a class, unless it depends on the file or the time.
    fn constant_goal(self, class: ClassId) -> Option<Goal> {
        let class = self.class_or_default(class)?;
        let is_constant = class.archive.is_none() && class.trash.is_none() && !class.is_coded();
        is_constant.then(|| self.across_regions(class.keep))
    }

    /// Returns the goal that applies in place of a class's. With regions, it has at least two copies, and full copies
    /// replace a code that could not survive the loss of a region.
    #[must_use]
    pub fn across_regions(self, goal: Goal) -> Goal {
        match (self.tables.regions.protection(), goal.code()) {
            (Some(rule), Some(code)) if !rule.fits(code) => goal.while_written(),
            (Some(_), None) => goal.with_second_copy(),
            (None, _) | (Some(_), Some(_)) => goal,
        }
    }

    fn goal_of_class(self, row: &ChunkRow, now: TimeNs) -> Option<(Goal, Strictness)> {
        if let Some(goal) = row.detached_goal() {
            return self.goal_of_detached(row, goal);
        }
        let (class, state) = self.class_in_use(row.inode, now)?;
        self.goal_in(row, &class, state, now)
    }

    /// Returns the goal of a chunk in a class.
    pub(super) fn goal_in(
        self,
        row: &ChunkRow,
        class: &StorageClass,
        state: ClassState,
        now: TimeNs,
    ) -> Option<(Goal, Strictness)> {
        let strictness = class.strictness;
        if let Some(code) = row.layout.code() {
            // A chunk that is encoded keeps a goal with its code, if the class has one in any state.
            let explicit = ClassState::ALL.into_iter().filter_map(|state| class.explicit_goal(state));
            if let Some(goal) =
                std::iter::once(class.goal(state)).chain(explicit).find(|goal| goal.code() == Some(code))
            {
                return Some((goal.clone(), strictness));
            }
        }
        let goal = class.goal(state);
        let Some(code) = goal.code() else { return Some((goal.clone(), strictness)) };
        // A goal with a code applies only to an idle chunk that is no patch, and only if the shards take less space
        // than full copies.
        let is_idle = row.below.is_none() && (row.is_shared() || self.is_idle(row.inode, now));
        let length = self.tables.chunk_table().copy_length(row);
        let replicated = goal.while_written();
        let encoded_bytes: u64 = (1..=code.shards()).map(|index| code.shard_length(index, length)).sum();
        let saves_space = encoded_bytes < length * replicated.copies().len() as u64;
        Some((if is_idle && saves_space { goal.clone() } else { replicated }, strictness))
    }

    /// A detached chunk is neither encoded nor decoded: it is short-lived, and a patch may depend on its shards.
    fn goal_of_detached(self, row: &ChunkRow, goal: DetachedGoal) -> Option<(Goal, Strictness)> {
        let DetachedGoal::Class(class) = goal else {
            return Some((Goal::any(1).within(self.tables.cells().home_region()), Strictness::default()));
        };
        let class = self.class_or_default(class)?;
        let Some(code) = row.layout.code() else {
            return Some((class.keep.while_written(), class.strictness));
        };
        let mut explicit = ClassState::ALL.into_iter().filter_map(|state| class.explicit_goal(state));
        let goal = explicit.find(|goal| goal.code() == Some(code)).cloned();
        Some((
            goal.unwrap_or_else(|| Goal::any_shards(code).within(self.tables.cells().home_region())),
            class.strictness,
        ))
    }

    /// Whether a file has been unchanged long enough for its chunks to be erasure-coded.
    #[must_use]
    pub fn is_idle(self, inode: InodeId, now: TimeNs) -> bool {
        let unchanged_s = self.tables.inode(inode).map_or(0, |file| now.seconds_since(file.ctime));
        unchanged_s >= self.tables.tuning(Tuning::DEFAULT).parts_delay.as_secs()
    }
}
