//! The steps that change files and names. Each returns whether it has done anything.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::{CHUNK_SIZE, INLINE_MAX};
use rustix::fs::FallocateFlags;
use rustix::fs::{FlockOperation, OFlags, RenameFlags};
use rustix::io::Errno;

use super::access::{Handle, Lock, TOP, Via};
use super::run::{NAMES, Run, USERS};
use super::state::{self, Id, Object, WINDOW, is_live};
use super::swarm::Element;
use crate::s3::PART_BYTES;
use crate::shell;
use crate::suite::differential::{Bits, FileCall, PathCall};
use crate::suite::sparse_file::{FALLOCATE_MODES, near_boundary, pattern};
use crate::suite::syscall::Mapping;

const PAGE: u64 = 4096;
/// No step but an append extends the data at the start of a file beyond this.
const DENSE_MAX: u64 = WINDOW / 2;

impl<'a> Run<'a> {
    pub(super) fn bytes(&mut self, length: u64) -> Vec<u8> {
        pattern(self.random.next(), length)
    }

    fn length_for(&mut self, kind: Element) -> u64 {
        match kind {
            Element::Inline => self.random.below(INLINE_MAX + 2),
            Element::Packed => INLINE_MAX + near_boundary(&mut self.random, 100_000),
            _ => (1 << 20) + near_boundary(&mut self.random, 1 << 20),
        }
    }

    /// Picks a range in a file or somewhat beyond its end, sometimes across the end of its first chunk.
    pub(super) fn range(&mut self, id: Id) -> (u64, u64) {
        let size = self.tree.objects[id].content.size();
        let limit = self.pick(&[100, 5000, 5000, 70_000, 600_000]);
        let length = 1 + near_boundary(&mut self.random, limit);
        if self.has(Element::Holes) && self.chance(if size > WINDOW { 50 } else { 4 }) {
            return (CHUNK_SIZE - self.random.below(length + PAGE), length);
        }
        (near_boundary(&mut self.random, (size + size / 8 + 10).min(DENSE_MAX)), length)
    }

    pub(super) fn write(&mut self, handle: &Handle<'a>, offset: u64, length: u64) -> Result<()> {
        self.note(format_args!("write {handle}, {length} at {offset}"));
        let bytes = self.bytes(length);
        handle.write(offset, &bytes).with_context(|| format!("write to {handle}"))?;
        self.wrote(handle.id, offset, bytes);
        Ok(())
    }

    pub(super) fn resized(&mut self, id: Id, size: u64) {
        self.tree.objects[id].content.truncate(size);
        self.tree.objects[id].changes += 1;
    }

    pub(super) fn create_empty(&mut self, via: Via, name: &str) -> Result<Handle<'a>> {
        let owner = self.user();
        let id = self.tree.create(name, Object { owner, mode: 0o666, ..Object::default() });
        self.note(format_args!("create {name} #{id} via {via:?} as {owner}"));
        let handle =
            self.access.open(via, owner, (name, id), OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        Ok(Handle { flags: OFlags::RDWR, ..handle })
    }

    /// Writes a whole file, which is new or is truncated first.
    pub(super) fn create(&mut self, kind: Element) -> Result<bool> {
        let vacant = self.vacant_name().filter(|_| self.chance(80));
        let via = self.via();
        let name = vacant.unwrap_or(self.pick(&NAMES));
        self.create_named(kind, via, name).map(|_| true)
    }

    pub(super) fn create_named(&mut self, kind: Element, via: Via, name: &str) -> Result<Id> {
        let mut handle = if let Some(&id) = self.tree.names.get(name) {
            let handle = self.open(via, (name, id), OFlags::RDWR | OFlags::TRUNC)?;
            self.resized(id, 0);
            handle
        } else {
            self.create_empty(via, name)?
        };
        handle.flags = OFlags::RDWR;
        let length = self.length_for(kind);
        self.write(&handle, 0, length)?;
        // New chunks have write paths of their own, which later steps do not reach.
        if self.sometimes(Element::Holes, 50) {
            let (_, more) = self.range(handle.id);
            let alignment = self.pick(&[PAGE, 64 << 10, 1 << 20]);
            self.write(&handle, (length + 1).next_multiple_of(alignment), more)?;
        }
        let id = handle.id;
        self.publish(handle)?;
        if self.sometimes(Element::Holding, 50) {
            self.move_in((name, id))?;
        }
        self.publish_names(via, "").map(|()| id)
    }

    pub(super) fn overwrite(&mut self) -> Result<bool> {
        let handle = self.writer()?;
        for _ in 0..=self.random.below(4) {
            let (offset, length) = self.range(handle.id);
            self.write(&handle, offset, length)?;
            if self.chance(50) {
                self.note(format_args!("fdatasync {handle}"));
                handle.sync_data()?;
            }
            if self.chance(30) {
                self.check(&handle, offset.saturating_sub(PAGE)..offset + length + PAGE);
            }
        }
        self.publish(handle).map(|()| true)
    }

    pub(super) fn truncate(&mut self) -> Result<bool> {
        let handle = self.writer()?;
        let (offset, _) = self.range(handle.id);
        let size = self.pick(&[0, offset % PAGE, offset, offset]);
        self.note(format_args!("truncate {handle}, to {size}"));
        handle.call(FileCall::Ftruncate(size))?;
        self.resized(handle.id, size);
        self.publish(handle).map(|()| true)
    }

    pub(super) fn allocate(&mut self) -> Result<bool> {
        let handle = self.writer()?;
        let ((offset, length), mode) = (self.range(handle.id), self.pick(&FALLOCATE_MODES));
        // An earlier kernel refuses this mode for every FUSE file system.
        if mode.contains(FallocateFlags::ZERO_RANGE) && !shell::kernel_is_at_least([5, 14]) {
            return Ok(false);
        }
        self.note(format_args!("fallocate {handle}, {length} at {offset}, {mode:?}"));
        handle.call(FileCall::Fallocate { mode, offset, length })?;
        self.tree.objects[handle.id].content.fallocate(mode, offset, length);
        self.tree.objects[handle.id].changes += 1;
        self.publish(handle).map(|()| true)
    }

    /// Loads and stores through a mapping, often at the end of the file.
    pub(super) fn map(&mut self) -> Result<bool> {
        let handle = self.writer()?;
        let (size, (start, length)) = (self.tree.objects[handle.id].content.size(), self.range(handle.id));
        let start = if self.chance(50) { size.saturating_sub(length) } else { start };
        let length = length.min(size.saturating_sub(start)) as usize;
        let Some(file) = handle.file().filter(|_| length > 0) else {
            return self.put_away(handle).map(|()| false);
        };
        self.note(format_args!("map {handle}, {length} at {start}"));
        // A mapping shows another mount's extension only after such a call.
        let wrong = self.patiently(|| {
            (handle.size() != Ok(size)).then(|| format!("{:?} instead of {size}", handle.size()))
        });
        ensure!(wrong.is_none(), "wrong size: {handle} has {wrong:?}");
        let first = Mapping::page_start(start);
        let at = (start - first) as usize;
        let bytes = self.bytes(length as u64);
        let mut mapping = Mapping::shared(file, first, at + length)?;
        let expected = self.tree.objects[handle.id].content.read(start, length as u64);
        let wrong = self.patiently(|| match mapping.try_load(at, length) {
            Ok(read) => state::difference(start, &expected, &read),
            Err(error) => Some(format!("fault: {error}")),
        });
        ensure!(wrong.is_none(), "mapping, {}, {handle}", wrong.unwrap_or_default());
        mapping
            .try_store(at, &bytes)
            .and_then(|()| mapping.sync())
            .with_context(|| format!("store to {handle}"))?;
        drop(mapping);
        self.wrote(handle.id, start, bytes);
        self.publish(handle).map(|()| true)
    }

    /// Takes or releases a lock. A locked file stays open.
    pub(super) fn lock(&mut self) -> Result<bool> {
        let mut handle = self.writer()?;
        let others: Vec<Lock> =
            self.held.iter().filter(|it| it.id == handle.id).filter_map(|it| it.lock).collect();
        let wanted = handle.lock.is_none().then(|| self.pick(&[Lock::Shared, Lock::Exclusive]));
        let (operation, is_free) = match wanted {
            None => (FlockOperation::NonBlockingUnlock, true),
            Some(Lock::Shared) => (FlockOperation::NonBlockingLockShared, !others.contains(&Lock::Exclusive)),
            Some(Lock::Exclusive) => (FlockOperation::NonBlockingLockExclusive, others.is_empty()),
        };
        self.note(format_args!("flock {handle}, {operation:?}"));
        let result = handle.call(FileCall::Flock(operation));
        ensure!(
            result.err() == (!is_free).then_some(Errno::AGAIN),
            "wrong lock: {handle} gets {result:?} beside {others:?}"
        );
        handle.lock = wanted.filter(|_| is_free);
        self.put_away(handle).map(|()| true)
    }

    /// Adds a hard link, or renames a file, perhaps over another.
    pub(super) fn link(&mut self) -> Result<bool> {
        let (via, (from, id), to) = (self.via(), self.file(is_live), self.pick(&NAMES));
        match self.tree.names.get(to).copied() {
            Some(other) if other == id => return Ok(false),
            None if self.chance(50) => {
                self.note(format_args!("link {from} #{id} as {to} via {via:?}"));
                self.access.name(via, &from, to, |to| PathCall::Link { to })?;
                self.tree.link(to, id);
            }
            other => {
                self.note(format_args!("rename {from} #{id} to {to} #{} via {via:?}", other.unwrap_or(id)));
                self.access
                    .name(via, &from, to, |to| PathCall::Rename { to, flags: RenameFlags::empty() })?;
                self.tree.link(to, id);
                self.tree.unlink(&from);
            }
        }
        self.publish_names(via, "").map(|()| true)
    }

    pub(super) fn remove(&mut self) -> Result<bool> {
        let (via, (path, id)) = (self.via(), self.file(is_live));
        self.unlink(via, (&path, id))?;
        self.publish_names(via, "").map(|()| true)
    }

    pub(super) fn unlink(&mut self, via: Via, (path, id): (&str, Id)) -> Result<()> {
        let mount = self.mount();
        self.note(format_args!("unlink {path} #{id} via {via:?}"));
        let inode =
            self.has(Element::Trash).then(|| std::fs::metadata(self.access.path(mount, path))).transpose()?;
        self.access.call(via, path, PathCall::Unlink)?;
        let removed = self.tree.unlink(path).filter(|id| self.tree.objects[*id].content.size() > 0);
        let name = NAMES.into_iter().find(|name| *name == path);
        self.trash.extend(name.zip(removed.zip(inode.map(|it| it.ino()))));
        Ok(())
    }

    pub(super) fn change_access(&mut self) -> Result<bool> {
        let (via, (path, id)) = (self.via(), self.file(is_live));
        let (owner, mode) = (self.pick(&USERS), self.pick(&[0o600, 0o644, 0o666]));
        self.note(format_args!("give {path} #{id} to {owner}, mode {mode:o}, via {via:?}"));
        let handle = self.access.open(via, 0, (&path, id), OFlags::RDONLY)?;
        self.access.call(via, &path, PathCall::Chown { user: Some(owner), group: Some(owner) })?;
        self.access.call(via, &path, PathCall::Chmod(Bits(mode)))?;
        (self.tree.objects[id].owner, self.tree.objects[id].mode) = (owner, mode);
        handle.call(FileCall::Fsync)?;
        self.put_away(handle).map(|()| true)
    }

    /// Copies a file with `cp`, or a range with `copy_file_range`. The source may be in a snapshot.
    pub(super) fn copy(&mut self) -> Result<bool> {
        let (from, source) = self.file(|_| true);
        if self.chance(25) {
            return self.copy_range((&from, source));
        }
        let (number, to) = (self.random.index(2), self.vacant_name().unwrap_or(self.pick(&NAMES)));
        if self.tree.names.get(to) == Some(&source) {
            return Ok(false);
        }
        let id = self.tree.names.get(to).copied();
        let id = id.unwrap_or_else(|| {
            self.tree.create(to, Object { mode: self.tree.objects[source].mode, ..Object::default() })
        });
        self.note(format_args!("cp {from} #{source} to {to} #{id} via Mount({number})"));
        let mut cp = Command::new("sh");
        cp.arg("-c")
            .arg(format!("umask 0 && cd \"$0\"/{TOP} && cp {from} {to} && sync {to} ."))
            .arg(&self.access.mounts[number]);
        let done = self.finish(cp)?;
        ensure!(done.status.success(), "cp to #{id}: {}", done.stderr);
        let original = self.tree.objects[source].clone();
        self.resized(id, 0);
        for range in original.windows() {
            self.wrote(id, range.start, original.content.read(range.start, range.end - range.start));
        }
        Ok(true)
    }

    fn copy_range(&mut self, source: (&str, Id)) -> Result<bool> {
        let target = self.writer()?;
        if target.id == source.1 {
            return self.put_away(target).map(|()| false);
        }
        let source = self.open(target.via, source, OFlags::RDONLY)?;
        let ((from, length), (to, _)) = (self.range(source.id), self.range(target.id));
        let (from, to, length) = if self.chance(40) { (0, 0, DENSE_MAX) } else { (from, to, length) };
        self.note(format_args!("copy {length} at {from} of {source} to {to} of {target}"));
        let bytes = self.tree.objects[source.id].content.read(from, length);
        let count = target.size().and_then(|_| target.copy_from(&source, from, to, length))?;
        ensure!(count == bytes.len() as u64, "wrong count: {count} copied of {} from {source}", bytes.len());
        self.wrote(target.id, to, bytes);
        self.publish(target).and_then(|()| self.put_away(source)).map(|()| true)
    }

    /// Gets, puts or deletes an object as a random user.
    pub(super) fn use_s3(&mut self) -> Result<bool> {
        let (user, (path, id), name) = (self.user(), self.file(|_| true), self.pick(&NAMES));
        let client = USERS.iter().position(|it| *it == user).unwrap_or_default();
        let object = &self.tree.objects[id];
        if self.random.below(2) == 0 && object.content.size() < WINDOW {
            self.note(format_args!("GET {path} #{id} as {user}"));
            let wrong = self.patiently(|| {
                match (self.setup.gateways[client].get(&format!("/{TOP}/{path}")), object.allows(user, false))
                {
                    (Ok(read), true) => state::difference(0, &object.content.read(0, WINDOW), &read),
                    (Err(error), false) if error.to_string().contains("AccessDenied") => None,
                    (other, _) => Some(format!("wrong answer: {:?}", other.map(|read| read.len()))),
                }
            });
            wrong.into_iter().for_each(|wrong| self.finding(format_args!("S3, {wrong}, #{id}")));
        } else if self.has(Element::Remove) && self.chance(20) {
            self.note(format_args!("DELETE {name} #{}", self.tree.names.get(name).unwrap_or(&id)));
            self.setup.gateways[client].request("DELETE", &format!("/{TOP}/{name}"), &[])?;
            self.tree.unlink(name);
        } else {
            let kind = self.pick(&[Element::Inline, Element::Packed, Element::Large]);
            let is_multipart = self.has(Element::Large) && self.chance(40);
            let extra = if is_multipart { PART_BYTES as u64 } else { 0 };
            let (length, old) = (
                (self.length_for(kind) + extra).min(WINDOW - 1),
                self.tree.names.get(name).map(|id| &self.tree.objects[*id]),
            );
            let (owner, mode) =
                old.map_or((user, 0o644), |old| (if user == 0 { old.owner } else { user }, old.mode));
            let (id, bytes) =
                (self.tree.create(name, Object { owner, mode, ..Object::default() }), self.bytes(length));
            self.note(format_args!("PUT {name} #{id} as {user}, {length} bytes"));
            let (gateway, target) = (&self.setup.gateways[client], format!("/{TOP}/{name}"));
            if is_multipart { gateway.put_multipart(&target, &bytes) } else { gateway.put(&target, &bytes) }?;
            self.wrote(id, 0, bytes);
        }
        Ok(true)
    }
}
