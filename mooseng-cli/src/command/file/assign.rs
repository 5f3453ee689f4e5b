//! `mooseng file class --set`.
//!
//! If the new class has no trash, an object whose present class has one keeps that retention. The object then gets a
//! *derived* class, whose name adds the retention to the new class, as in `gold.trash-24h`.

use std::collections::BTreeMap;

use anyhow::Result;
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_protocol::pb;
use mooseng_types::class::derived;
use mooseng_types::{CellId, InodeId};

use super::access::Access;
use super::objects::Object;
use super::walk::{Skipped, in_parallel};
use crate::{admin, output};

pub(super) struct Assignment<'a> {
    access: &'a Access<'a>,
    class: &'a str,
    dry_run: bool,
    /// Whether the class decides the retention: it has a trash, or its name includes a retention. `None` until that is
    /// known.
    sets_retention: Option<bool>,
    pub(super) objects: u64,
    /// Those that had another class.
    pub(super) changed: u64,
    /// Those that keep their retention.
    pub(super) retained: u64,
}

/// Returns an object's class and its retention. A mount of an earlier release does not know the request, so after a
/// failure the retention is taken from the name of the class.
fn original(access: &Access<'_>, object: &Object) -> Result<(String, u32)> {
    if let Ok(reply) =
        access.ask(object, &FileRequest::Original, &pb::GetOriginalRequest { inode: object.stat.ino() })
    {
        return Ok((reply.class, reply.trash_retention_s));
    }
    let class = access.class(object)?;
    let (_, retention_s) = derived::split(&class);
    Ok((class, retention_s.unwrap_or(0)))
}

impl<'a> Assignment<'a> {
    pub(super) fn new(access: &'a Access<'a>, class: &'a str, dry_run: bool) -> Self {
        let (_, named_retention) = derived::split(class);
        let sets_retention = named_retention.is_some().then_some(true);
        Self { access, class, dry_run, sets_retention, objects: 0, changed: 0, retained: 0 }
    }

    /// Returns the class for an object with this retention.
    fn name(&self, retention_s: u32) -> String {
        match self.sets_retention {
            Some(false) if retention_s > 0 => derived::name(self.class, retention_s),
            _ => self.class.into(),
        }
    }

    fn count(&mut self, name: &str, objects: u64, changed: u32) {
        self.objects += objects;
        self.changed += u64::from(changed);
        self.retained += if name == self.class { 0 } else { objects };
    }

    pub(super) fn apply(&mut self, objects: &[Object], skipped: &mut Skipped) -> Result<()> {
        if !self.access.is_named() {
            return self.apply_through_mount(objects, skipped);
        }
        // A walk is depth-first, so a cell's objects are adjacent.
        let cell = |object: &Object| InodeId::from_raw(object.stat.ino()).cell();
        objects.chunk_by(|one, other| cell(one) == cell(other)).try_for_each(|own| self.apply_in_cell(own))
    }

    /// An administrator needs only one request for each resulting class.
    fn apply_in_cell(&mut self, objects: &[Object]) -> Result<()> {
        let masters = self.access.owner(&objects[0])?;
        let root = self.access.cells()?.masters(CellId::ROOT);
        let classes = admin::call_leader(&root, &pb::ListClassesRequest::default())?.classes;
        let retention_s = |name: &str| {
            let mut known = classes.iter().filter_map(|status| status.class.as_ref());
            known.find(|class| class.name == name).map(|class| class.trash_retention_s)
        };
        // A name from `1` to `9` that is not listed yet has no trash. Any other unknown class counts as having one, so
        // that no name is derived from it, and the masters refuse the name that was typed.
        let lacks_trash =
            retention_s(self.class).map_or(derived::copies(self.class).is_some(), |seconds| seconds == 0);
        self.sets_retention.get_or_insert(!lacks_trash);
        let request =
            pb::ExplainClassRequest { inodes: objects.iter().map(|object| object.stat.ino()).collect() };
        let mut groups = BTreeMap::<String, Vec<u64>>::new();
        for object in admin::call_leader(&masters, &request)?.objects {
            groups.entry(self.name(retention_s(&object.class).unwrap_or(0))).or_default().push(object.inode);
        }
        for (name, inodes) in groups {
            let count = u32::try_from(inodes.len())?;
            let dry_run = self.dry_run;
            // Only the root cell creates a derived class at its first use, so another cell needs it created beforehand.
            // A dry run creates nothing, and counts all objects as changed, since none can have that class yet.
            if masters.cell() != CellId::ROOT && name != self.class && retention_s(&name).is_none() {
                if dry_run {
                    self.count(&name, count.into(), count);
                    continue;
                }
                root.derive_class(&name, output::note)?;
            }
            let reply =
                admin::call_leader(&masters, &pb::SetClassRequest { name: name.clone(), inodes, dry_run })?;
            self.count(&name, count.into(), reply.changed);
        }
        Ok(())
    }

    fn apply_through_mount(&mut self, objects: &[Object], skipped: &mut Skipped) -> Result<()> {
        let mut rest: Vec<&Object> = objects.iter().rev().collect();
        // Objects are changed one at a time until one has shown whether the class has a trash.
        while self.sets_retention.is_none()
            && !self.dry_run
            && let Some(object) = rest.pop()
        {
            let result = self.try_out(object);
            self.take(result, skipped)?;
        }
        let set = |object: &Object| {
            let name = if self.sets_retention == Some(false) {
                let (_, retention_s) = original(self.access, object)?;
                self.name(retention_s)
            } else {
                self.class.to_owned()
            };
            self.access.set_class(object, &name, self.dry_run).map(|changed| (name, changed))
        };
        in_parallel(&rest, set).into_iter().try_for_each(|result| self.take(result, skipped))
    }

    /// Changes the first object, and learns from it whether the class has a trash: an owner cannot list the classes.
    fn try_out(&mut self, object: &Object) -> Result<(String, u32)> {
        let (former, retention_s) = original(self.access, object)?;
        let changed = self.access.set_class(object, self.class, false)?;
        let (_, new_retention_s) = original(self.access, object)?;
        self.sets_retention = Some(new_retention_s > 0);
        let name = self.name(retention_s);
        if name == self.class {
            return Ok((name, changed));
        }
        // The change has cost the object its trash. The derived class gives that back, or else the former class does.
        if let Err(error) = self.access.set_class(object, &name, false) {
            self.access.set_class(object, &former, false)?;
            return Err(error);
        }
        let changed = u32::from(name != former);
        Ok((name, changed))
    }

    /// Counts the result for one object: the class that it got, and 1 if that was a change.
    fn take(&mut self, result: Result<(String, u32)>, skipped: &mut Skipped) -> Result<()> {
        match result {
            // The leader refuses the class, whatever the object.
            Err(error) if matches!(error.downcast_ref(), Some(FileRequestError::Refused(_))) => Err(error),
            result => {
                if let Some((name, changed)) = skipped.filter(result)? {
                    self.count(&name, 1, changed);
                }
                Ok(())
            }
        }
    }
}
