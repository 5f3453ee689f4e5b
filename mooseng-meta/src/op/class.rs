//! Storage class definitions and assignments.

use mooseng_types::class::derived;
use mooseng_types::{
    CLASSES_MAX, ClassId, ClassName, FormatVersion, FsError, Goal, InodeId, StorageClass, TimeNs,
};

use crate::codec::v1::row::{self, Number, decode};
use crate::key;
use crate::reply::Reply;
use crate::tables::{Goals, GoalsMut, Tables};

/// The class of a new cluster's root, and of all objects that predate classes.
pub(crate) const DEFAULT: ClassId = ClassId::from_raw(0);

/// The predefined classes that follow the default one, as in MooseFS.
const PREDEFINED: [(&str, u8); 2] = [("2CP", 2), ("3CP", 3)];
/// The predefined erasure-coded classes, added at the format version that supports them.
const CODED: [(&str, &str); 4] =
    [("EC4+2", "@4+2"), ("EC8+3", "@8+3"), ("EC8+4", "@8+4"), ("EC16+4", "@16+4")];

/// Creates the predefined classes once the format version supports classes and the default copy count is known.
pub(crate) fn create_predefined(tables: &mut Tables) {
    let Some(settings) = tables.settings else { return };
    if tables.format_version < FormatVersion::CLASSES {
        return;
    }
    if tables.rows.contains(&key::class(DEFAULT)) {
        return;
    }
    let named = [("default", settings.copies)].into_iter().chain(PREDEFINED);
    for (id, (name, copies)) in (0..).map(ClassId::from_raw).zip(named) {
        if let Ok(name) = ClassName::parse(name) {
            put(tables, id, &StorageClass::new(name, Goal::any(copies)));
        }
    }
    create_predefined_coded(tables);
}

/// Creates the predefined erasure-coded classes, except those whose name is taken.
pub(crate) fn create_predefined_coded(tables: &mut Tables) {
    if tables.format_version < FormatVersion::CODES || !tables.rows.contains(&key::class(DEFAULT)) {
        return;
    }
    for (name, goal) in CODED {
        if let (Ok(name), Ok(goal)) = (ClassName::parse(name), goal.parse()) {
            // If the name is taken or no id is free, the cluster does without this class.
            drop(create(tables, &StorageClass::new(name, goal)));
        }
    }
}

/// Returns the ids that a new class may take if they are free. They begin at a floor, which `remove` raises so that the
/// id of a removed class is not used again.
fn new_ids(tables: &Tables) -> impl Iterator<Item = ClassId> + use<> {
    let floor = tables.row(&key::CLASS_FLOOR).map_or(0, |Number(floor)| floor);
    (floor..).map_while(|id| u16::try_from(id).ok()).map(ClassId::from_raw)
}

/// Whether the root cell has removed a class for good.
pub(crate) fn is_removed(root: &Tables, id: ClassId) -> bool {
    !root.rows.contains(&key::class(id)) && new_ids(root).next().is_none_or(|floor| id < floor)
}

/// Creates a class with the lowest free id.
pub(crate) fn create(tables: &mut Tables, class: &StorageClass) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::CLASSES || !is_supported(tables, class) {
        return Err(FsError::NotSupported);
    }
    let known = tables.goals().classes();
    if known.iter().any(|(_, known)| known.name == class.name) {
        return Err(FsError::Exists);
    }
    if known.len() >= CLASSES_MAX {
        return Err(FsError::NoSpace);
    }
    let free = new_ids(tables).find(|id| known.iter().all(|(known, _)| known != id));
    let id = free.ok_or(FsError::NoSpace)?;
    put(tables, id, class);
    Ok(Reply::Class(id))
}

/// Redefines a class.
pub(crate) fn change(tables: &mut Tables, id: ClassId, class: &StorageClass) -> Result<Reply, FsError> {
    let known = tables.goals().classes();
    let old = known.iter().find(|(known, _)| *known == id).map(|(_, old)| old).ok_or(FsError::NotFound)?;
    if !is_supported(tables, class) {
        return Err(FsError::NotSupported);
    }
    if id == DEFAULT && old.name != class.name {
        return Err(FsError::NotPermitted);
    }
    if known.iter().any(|(known, other)| *known != id && other.name == class.name) {
        return Err(FsError::Exists);
    }
    put(tables, id, class);
    update_derived(tables, &known, class);
    Ok(Reply::Class(id))
}

/// Creates or redefines classes by name, all or none. Returns how many changed.
pub(crate) fn import(tables: &mut Tables, classes: &[StorageClass], replace: bool) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::OPERATIONS {
        return Err(FsError::NotSupported);
    }
    let known = tables.goals().classes();
    let mut free = new_ids(tables)
        .filter(|id| known.iter().all(|(known, _)| known != id))
        .take(CLASSES_MAX.saturating_sub(known.len()));
    let mut changes = Vec::new();
    for (at, class) in classes.iter().enumerate() {
        if classes[..at].iter().any(|earlier| earlier.name == class.name) {
            return Err(FsError::Invalid);
        }
        match known.iter().find(|(_, known)| known.name == class.name) {
            Some((_, old)) if old == class => {}
            Some((id, _)) if replace => changes.push((*id, class)),
            Some(_) => return Err(FsError::Exists),
            None => changes.push((free.next().ok_or(FsError::NoSpace)?, class)),
        }
    }
    for (_, class) in &changes {
        update_derived(tables, &known, class);
    }
    for &(id, class) in &changes {
        put(tables, id, class);
    }
    Ok(Reply::Changed(u32::try_from(changes.len()).unwrap_or(u32::MAX)))
}

/// Gives the classes that are derived from `base` its new definition. A *derived* class differs from its base only in
/// its trash retention, and its name consists of the base's name and that retention.
fn update_derived(tables: &mut Tables, known: &[(ClassId, StorageClass)], base: &StorageClass) {
    for (id, class) in known {
        if tables.format_version >= FormatVersion::RESILIENCE
            && derived::split(class.name.as_str()) == (base.name.as_str(), Some(class.trash_retention_s))
        {
            put(
                tables,
                *id,
                &StorageClass {
                    name: class.name.clone(),
                    trash_retention_s: class.trash_retention_s,
                    ..base.clone()
                },
            );
        }
    }
}

/// Removes an unused class.
pub(crate) fn remove(tables: &mut Tables, id: ClassId) -> Result<Reply, FsError> {
    if !tables.rows.contains(&key::class(id)) {
        return Err(FsError::NotFound);
    }
    if id == DEFAULT {
        return Err(FsError::NotPermitted);
    }
    if tables.goals().object_count(id) > 0 {
        return Err(FsError::InUse);
    }
    tables.rows.delete(&key::class(id));
    // Another cell may have assigned the class meanwhile, and a new class with this id would change the goals of those
    // objects. So the floor for new ids rises above it.
    if !tables.cell_map.is_empty() && new_ids(tables).next().is_some_and(|floor| floor <= id) {
        tables.rows.put(&key::CLASS_FLOOR, Number(u64::from(id.raw()) + 1).encode().into());
    }
    Ok(Reply::Class(id))
}

/// Assigns a class to objects and returns how many changed.
pub(crate) fn set(
    tables: &mut Tables,
    stamp: TimeNs,
    id: ClassId,
    inodes: &[InodeId],
) -> Result<Reply, FsError> {
    if !tables.rows.contains(&key::class(id)) {
        return Err(FsError::NotFound);
    }
    let mut changed = 0;
    for &inode in inodes {
        let Some(mut row) = tables.inode(inode).filter(|row| row.class != id) else { continue };
        tables.goals_mut().leave_class(row.class);
        tables.goals_mut().join_class(id);
        row.class = id;
        row.ctime = stamp;
        tables.put_inode(inode, &row);
        changed += 1;
    }
    Ok(Reply::Changed(changed))
}

/// Whether the format version supports the trash, erasure coding and regions, if the class uses them.
fn is_supported(tables: &Tables, class: &StorageClass) -> bool {
    (class.trash_retention_s == 0 || tables.format_version >= FormatVersion::ADMINISTRATION)
        && (!class.is_coded() || tables.format_version >= FormatVersion::CODES)
        && (!class.names_regions() || tables.format_version >= FormatVersion::REGIONS)
}

fn put(tables: &mut Tables, id: ClassId, class: &StorageClass) {
    tables.rows.put(&key::class(id), row::class::encode(class));
}

impl Goals<'_> {
    /// Returns all classes in id order; empty at format versions without classes.
    #[must_use]
    pub fn classes(self) -> Vec<(ClassId, StorageClass)> {
        self.tables.rows.collect(b"y", &[], usize::MAX, |key, value| (key::class_at(key), decode(key, value)))
    }

    /// Returns the number of objects in a class, including old versions in snapshots.
    /// The default class is not counted, because it cannot be removed.
    pub(crate) fn object_count(self, class: ClassId) -> u64 {
        self.count_at(&key::class_objects(class))
            + self.count_at(&key::tree::numbered(key::tree::CLASSES, class.raw().into()))
    }

    fn count_at(self, key: &[u8]) -> u64 {
        self.tables.row(key).map_or(0, |Number(count)| count)
    }
}

impl GoalsMut<'_> {
    /// Increments the class's object count.
    pub(crate) fn join_class(&mut self, class: ClassId) {
        self.count_objects(class, |count| count + 1);
    }

    /// Decrements the class's object count.
    pub(crate) fn leave_class(&mut self, class: ClassId) {
        self.count_objects(class, |count| count.saturating_sub(1));
    }

    fn count_objects(&mut self, class: ClassId, change: impl FnOnce(u64) -> u64) {
        if class == DEFAULT || self.tables.format_version < FormatVersion::CLASSES {
            return;
        }
        let key = key::class_objects(class);
        let before = self.tables.goals().count_at(&key);
        match change(before) {
            0 if before > 0 => self.tables.rows.delete(&key),
            0 => {}
            count => self.tables.rows.put(&key, Number(count).encode().into()),
        }
    }
}
