//! Makes the copy of one object, for a clone or a restore.
//!
//! A *stage* is a copy that takes several steps, and is built under the job's temporary name until it is complete. A
//! *frame* is one level of the job's walk: a source and its target.

use mooseng_types::permission::SET_GID;
use mooseng_types::quota::Account;
use mooseng_types::{ChunkIndex, FileKind, FsError, InodeFlags, InodeId};

use super::entries::Disposal;
use super::original::Original;
use super::walk::{CHANGE_COST, Halt, Visited, Walk};
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::op::Place;
use crate::op::allocation::Recount;
use crate::op::create::LINKS_MAX;
use crate::op::usage;
use crate::tree_job::{Frame, FrameKind, ObjectState, Style, Task};
use crate::usage::Usage;

/// The chunks that a file gets at a time. A file with more is built under the job's temporary name.
const CHUNKS_MAX: usize = 256;
const FIRST: ChunkIndex = ChunkIndex::from_raw(0);

impl Walk<'_> {
    pub(super) fn style(&self) -> Style {
        if let Task::Clone { style, .. } = self.job.wanted.task { style } else { Style::default() }
    }

    /// Returns the attributes for a copy.
    pub(super) fn adapt(&self, original: Original) -> Original {
        if self.is_restore() {
            return original;
        }
        let user = &self.job.wanted.user;
        let directory = self.tables.inode(self.job.wanted.directory).filter(|row| row.mode & SET_GID != 0);
        original.cloned(user, directory.map_or(user.gid, |row| row.gid), self.style(), self.stamp)
    }

    /// Returns the copy that another name of an object has got.
    pub(super) fn earlier_copy(&self, source: InodeId) -> Option<InodeId> {
        let ObjectState::Copy(copy) = self.object_state(source)? else { return None };
        let can_link = (1..LINKS_MAX).contains(&self.tables.inode(copy)?.nlink);
        can_link.then_some(copy)
    }

    /// Checks that the quotas have room for a copy of this object. A restore passes, because it needs more on the way
    /// than at the end: it is checked as a whole before it starts.
    fn check_quotas(&mut self, directory: InodeId, row: &InodeRow) -> Result<(), Halt> {
        if self.tables.quotas.limits.is_empty() || self.is_restore() {
            return Ok(());
        }
        let mut accounts = self.tables.accounts().quotas_around(directory);
        accounts.extend([Account::User(row.uid), Account::Group(row.gid)]);
        accounts.retain(|account| self.tables.quotas.limits.contains_key(account));
        for account in accounts {
            self.spend(CHANGE_COST);
            usage::settle(self.tables);
            let need = Usage::of(row).amount(self.tables.quotas.counts(account));
            let now = self.tables.accounts().steady_now();
            let (room, unpromised) = self.tables.accounts().room(account, now);
            if !need.fits(room) {
                return Err(FsError::QuotaExceeded.into());
            }
            // Clients spend their credit without asking, so using it here too would exceed the quota.
            if !need.fits(unpromised) {
                return Err(Halt::AwaitsCredit(account));
            }
        }
        Ok(())
    }

    /// Creates an object that is private to its owner, with any inline data or link target. The caller gives it its name.
    pub(super) fn create(&mut self, directory: InodeId, wanted: &Original) -> Result<Dentry, Halt> {
        let source = &wanted.row;
        self.check_quotas(directory, source)?;
        let inode = self.tables.new_inode()?;
        let inline = if source.is_file() { self.tables.inline(wanted.inode) } else { None };
        let inline_bytes = inline.as_ref().map_or(0, |data| data.len() as u64);
        let has_data = source.is_file() && source.size > 0;
        let first_content_version = if has_data { 1 } else { 0 };
        let is_partly_allocated = source.is_file() && inline_bytes < source.size;
        let mut row = InodeRow {
            mode: if source.is_dir() { 0o700 } else { 0 },
            nlink: if source.is_dir() { 2 } else { 1 },
            rdev: if source.is_dir() { 0 } else { source.rdev },
            size: if source.kind == FileKind::Symlink { source.size } else { 0 },
            ctime: self.stamp,
            btime: self.stamp,
            parent: directory,
            content: first_content_version,
            xattr_names: 0,
            flags: InodeFlags::NONE,
            allocated: is_partly_allocated.then_some(inline_bytes),
            ..*source
        };
        if source.is_file() {
            self.tables.set_size(&mut row, source.size);
        }
        self.tables.goals_mut().join_class(row.class);
        self.tables.put_inode(inode, &row);
        if let Some(data) = inline {
            self.tables.rows.put(&key::inline(inode), data);
        }
        if row.kind == FileKind::Symlink
            && let Some(target) = self.tables.rows.get(&key::target(wanted.inode))
        {
            self.tables.rows.put(&key::target(inode), target);
        }
        // Each KiB of inline data costs one unit more.
        self.spend(CHANGE_COST + (inline_bytes >> 10) as usize);
        self.job.objects += 1;
        Ok(Dentry { inode, kind: row.kind })
    }

    /// Gives a copy its final attributes.
    pub(super) fn finish(&mut self, wanted: Original, copy: InodeId) -> Result<(), FsError> {
        let wanted = if self.style().marks { wanted.marked(copy) } else { wanted };
        self.spend(wanted.weight());
        if !wanted.row.is_dir() && wanted.row.nlink > 1 && !self.style().splits_links {
            self.put_object_state(wanted.inode, &ObjectState::Copy(copy));
        }
        wanted.apply_to(self.tables, self.stamp, copy)
    }

    /// Moves the object that a copy replaces to the trash.
    pub(super) fn trash_existing(&mut self, place: Place<'_>) {
        self.drop_entry(place, Disposal::Trash);
    }

    /// Copies anything but a directory. It replaces what has its name. For a file with too many chunks, it returns the
    /// frame in which later steps fill the copy.
    pub(super) fn copy_leaf(&mut self, place: Place<'_>, original: Original) -> Visited {
        let has_data = original.row.is_file() && original.row.size > 0;
        let mut chunks = Vec::new();
        if has_data {
            chunks = self.tables.chunks_from(original.inode, FIRST, CHUNKS_MAX + 1);
            self.check_idle(original.inode, &chunks)?;
        }
        let wanted = self.adapt(original);
        if chunks.len() > CHUNKS_MAX {
            return self.stage_file(place.dir, &wanted).map(Some);
        }
        let copy = self.create(place.dir, &wanted)?;
        self.share(wanted.inode, copy.inode, &chunks)?;
        self.finish(wanted, copy.inode)?;
        // The copy gets its name last, so that no program sees it incomplete.
        self.trash_existing(place);
        self.add_first_name(place, copy);
        Ok(None)
    }

    /// Refuses a live source if one of these chunks has a write lease. A job never waits for a writer: on `ENOTSUP`,
    /// its client copies the bytes itself.
    fn check_idle(
        &self,
        source: InodeId,
        chunks: &[(ChunkIndex, mooseng_types::ChunkId)],
    ) -> Result<(), FsError> {
        let is_leased =
            |(_, chunk): &(_, _)| self.tables.chunk(*chunk).is_some_and(|row| row.lease.is_some());
        let is_written = !self.tables.rows.trees.shows(source) && chunks.iter().any(is_leased);
        if is_written { Err(FsError::NotSupported) } else { Ok(()) }
    }

    /// Gives a copy these chunks of its source.
    fn share(
        &mut self,
        source: InodeId,
        copy: InodeId,
        chunks: &[(ChunkIndex, mooseng_types::ChunkId)],
    ) -> Result<(), FsError> {
        if chunks.is_empty() {
            return Ok(());
        }
        let mut file = self.tables.need(copy)?;
        let is_free = |index: &ChunkIndex| {
            index.start() < file.size && !self.tables.rows.contains(&key::file_chunk(copy, *index))
        };
        let indexes: Vec<ChunkIndex> = chunks.iter().map(|(index, _)| *index).filter(is_free).collect();
        let recount = Recount::begin(self.tables, (copy, &file), file.size, indexes.iter().copied());
        for index in indexes {
            if let Some((chunk, row)) = self.tables.chunk_at(source, index)
                && let Some((chunk, view)) = self.tables.cuts().committed(chunk, &row)
            {
                self.spend(CHANGE_COST * self.tables.shared_chunks().stack_ids(chunk).len());
                self.tables.shared_chunks_mut().share_extent(chunk, view, (copy, index));
                self.shared_chunks += 1;
            }
        }
        Recount::finish(recount, self.tables, &mut file);
        file.count_change();
        self.tables.put_inode(copy, &file);
        Ok(())
    }

    /// Creates an object under the job's temporary name.
    pub(super) fn create_staged(&mut self, directory: InodeId, wanted: &Original) -> Result<InodeId, Halt> {
        let name = self.temporary_name()?;
        if self.tables.dentry(directory, &name).is_some() {
            return Err(FsError::Exists.into());
        }
        let copy = self.create(directory, wanted)?;
        self.add_first_name(Place { dir: directory, name: &name }, copy);
        Ok(copy.inode)
    }

    /// Creates a file that gets its chunks over several steps. It is immutable until it is complete, because its owner
    /// could otherwise write to it.
    fn stage_file(&mut self, directory: InodeId, wanted: &Original) -> Result<Frame, Halt> {
        let copy = self.create_staged(directory, wanted)?;
        let row = self.tables.need(copy)?;
        self.tables.put_inode(copy, &InodeRow { flags: InodeFlags::IMMUTABLE, ..row });
        Ok(Frame::new(FrameKind::File { next: FIRST, content: wanted.row.content }, wanted.inode, copy))
    }

    /// Gives a staged file its next chunks, and after the last ones its name.
    pub(super) fn fill_staged_file(
        &mut self,
        frame: &Frame,
        next: ChunkIndex,
        content: u64,
    ) -> Result<(), Halt> {
        let source = self.tables.need(frame.source)?;
        let copy = self.tables.need(frame.target)?;
        // If either file has changed since the last step, the copy would mix two versions.
        if source.content != content || source.size != copy.size || !copy.flags.has(InodeFlags::IMMUTABLE) {
            return Err(FsError::Stale.into());
        }
        let mut chunks = self.tables.chunks_from(frame.source, next, CHUNKS_MAX + 1);
        let following = chunks.get(CHUNKS_MAX).copied();
        chunks.truncate(CHUNKS_MAX);
        self.check_idle(frame.source, &chunks)?;
        self.share(frame.source, frame.target, &chunks)?;
        match following {
            Some((next, _)) => {
                self.job.stack.pop();
                self.job.stack.push(Frame { kind: FrameKind::File { next, content }, ..frame.clone() });
            }
            None => {
                self.complete_copy(frame)?;
                self.job.stack.pop();
            }
        }
        Ok(())
    }

    /// Gives the copy in the innermost frame its attributes and its name.
    pub(super) fn complete_copy(&mut self, frame: &Frame) -> Result<(), Halt> {
        let wanted = self.adapt(Original::read(self.tables, frame.source)?);
        if self.tables.need(frame.target)?.size != wanted.row.size {
            // Another program has changed the stage.
            return Err(FsError::Stale.into());
        }
        if frame.is_staged()
            && let Some((parent, name)) = self.place_of_frame()
        {
            let place = Place { dir: parent.target, name: &name };
            let stage = Place { dir: parent.target, name: &self.temporary_name()? };
            // The name may have got another object since the first step.
            if self.is_restore() && !self.free_name(place, self.tables.dentry(place.dir, place.name))? {
                self.drop_entry(stage, Disposal::Delete);
                return Ok(());
            }
            self.check_name(&parent, &name, wanted.row.kind)?;
            self.trash_existing(place);
            self.move_entry(stage, place);
        }
        Ok(self.finish(wanted, frame.target)?)
    }
}
