//! Examines files below the working directory, and turns what two file systems cannot share into comparable facts.
//!
//! Inode numbers become relations between names. A time is either one that a program has set, or "recent".

use std::collections::{HashMap, HashSet};
use std::time::{SystemTime, UNIX_EPOCH};

use mooseng_types::CHUNK_SIZE;
use rustix::fs::{FileType, IFlags, OFlags};
use rustix::io::Errno;

use super::facts::{Facts, Field, Value};
use super::program::{Bits, DIRECTORIES, FILES, SLOTS};
use super::syscall::Handle;
use super::system::{At, Stat, System};
use crate::suite::sparse_file::SparseFile;

pub(super) const PROTECTION_FLAGS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);
/// Times within this distance of the present are "recent".
const RECENT_SECONDS: u64 = 6 * 3600;
/// Programs write near the start and near the end of the first chunk. The hole between is not read.
const UNREAD: std::ops::Range<u64> = 4 << 20..CHUNK_SIZE - (256 << 10);

/// What identifies an inode. ext4 reuses their numbers, and the library has no file handles.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Identity {
    Handle(Handle),
    Number(u64),
}

/// What the processes of one program remember about their file system. It outlives a mount.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Models of the regular files, by inode number.
    models: HashMap<u64, SparseFile>,
    /// The inode number, birth time and `ctime` of each inode when it was last examined.
    seen: HashMap<Identity, (u64, Option<i64>, i64)>,
    /// Whether the library has run the program.
    pub(super) lacks_handles: bool,
    /// The inodes for [`Facts::cached_reads`], until a program sets their times.
    pub(super) cached_reads: HashSet<u64>,
    /// The directories that have been listed, so that the kernel may have cached their entries.
    listed: HashSet<u64>,
    /// Whether all data has been written back.
    pub(super) is_clean: bool,
    pub(super) handles: [Option<Handle>; SLOTS],
}

impl Memory {
    pub(super) fn model(&mut self, inode: u64) -> &mut SparseFile {
        self.models.entry(inode).or_default()
    }
}

/// Collects the facts of one step.
pub(super) struct Observer<'a, S> {
    pub(super) system: &'a S,
    pub(super) memory: &'a mut Memory,
    pub(super) facts: Facts,
    /// The first name at which this step met each inode.
    names: HashMap<u64, String>,
}

impl<'a, S: System> Observer<'a, S> {
    pub(super) fn new(system: &'a S, memory: &'a mut Memory) -> Self {
        Observer { system, memory, facts: Facts::default(), names: HashMap::new() }
    }

    pub(super) fn watch(&mut self) {
        for path in DIRECTORIES.into_iter().chain(FILES) {
            if let Err(error) = self.attributes(&At::Path(path)) {
                self.facts.add(path, Field::Mode, Value::Error(error));
            }
        }
    }

    /// Examines a path and everything below it.
    pub(super) fn inspect(&mut self, path: &str) -> Result<(), Errno> {
        let attributes = self.attributes(&At::Path(path))?;
        // A mount does not see `O_NOATIME` in a listing, nor when the kernel opens a file to get its flags.
        self.memory.cached_reads.insert(attributes.inode);
        let mut values = String::new();
        for name in self.xattr_names(path)? {
            values.push_str(&format!("{name}={:02x?} ", self.system.getxattr(path, &name)?));
        }
        self.facts.add(path, Field::Xattrs, Value::Text(values));
        let system = self.system;
        let open = || system.open(path, OFlags::RDONLY | OFlags::NOATIME, Bits(0));
        match attributes.kind() {
            FileType::RegularFile => self.open_file(path, &open()?, &attributes)?,
            FileType::Directory => {
                let directory = open()?;
                self.flags(path, &directory);
                for name in self.list(path, &directory)? {
                    self.inspect(format!("{path}/{name}").trim_start_matches("./"))?;
                }
            }
            FileType::Symlink => {
                let target = system.readlink(path)?;
                self.facts.add(path, Field::Target, Value::Text(target));
            }
            _ => {}
        }
        Ok(())
    }

    /// Examines a file that was opened by its handle.
    pub(super) fn inspect_open(&mut self, file: &S::File) -> Result<(), Errno> {
        let attributes = self.attributes(&At::Open(file))?;
        self.memory.cached_reads.insert(attributes.inode);
        match attributes.kind() {
            FileType::Directory => self.list("", file).map(drop),
            _ => self.open_file("", file, &attributes),
        }
    }

    /// Examines the attributes of an object.
    pub(super) fn attributes(&mut self, at: &At<'_, S::File>) -> Result<Stat, Errno> {
        let (found, path) = (self.system.stat(at)?, if let At::Path(path) = *at { path } else { "" });
        let first_name = self.names.entry(found.inode).or_insert_with(|| path.to_owned()).clone();
        let is_directory = found.kind() == FileType::Directory;
        let mut add = |field, value| self.facts.add(path, field, value);
        add(Field::Mode, Value::Text(format!("0{:o}", found.mode)));
        add(Field::Owner, Value::Text(format!("{}:{}", found.uid, found.gid)));
        add(Field::Links, Value::Number(found.links.into()));
        add(Field::SameInode, Value::Text(first_name));
        add(if is_directory { Field::DirectorySize } else { Field::Size }, Value::Number(found.size));
        add(Field::Device, Value::Number(found.device));
        add(Field::StatxFlags, Value::Number(found.protection));
        add(Field::Mtime, time_class(found.mtime));
        add(Field::Btime, found.btime.map_or(Value::Absent, time_class));
        // Following a symbolic link counts as reading it, so the observer cannot leave that time alone.
        if found.kind() != FileType::Symlink {
            add(Field::Atime, time_class(found.atime));
        }
        if self.memory.cached_reads.contains(&found.inode) {
            self.facts.cached_reads.insert(path.to_owned());
        }
        if found.kind() == FileType::RegularFile {
            let (low, high) = self.memory.model(found.inode).sector_bounds().into_inner();
            let (field, bounds) = if self.memory.is_clean {
                (Field::Sectors, low..=high)
            } else {
                (Field::DirtySectors, low.min(1)..=high.max(found.size.div_ceil(512)).max(1))
            };
            self.facts.add_bounded(path, field, found.blocks, bounds);
        } else {
            self.facts.add(path, Field::OtherSectors, Value::Number(found.blocks));
        }
        match self.system.name_to_handle(at) {
            _ if self.memory.lacks_handles => self.history(path, Identity::Number(found.inode), &found),
            Ok(handle) => self.history(path, Identity::Handle(handle), &found),
            Err(error) => self.facts.add(path, Field::Identity, Value::Error(error)),
        }
        Ok(found)
    }

    /// Compares an inode with its previous observation.
    fn history(&mut self, path: &str, inode: Identity, found: &Stat) {
        let now = (found.inode, found.btime, found.ctime);
        let (identity, ctime) = match self.memory.seen.insert(inode, now) {
            None => ("new".to_owned(), "new"),
            Some(before) => {
                let is_same = (before.0, before.1) == (now.0, now.1);
                let identity = if is_same { "same".to_owned() } else { format!("{before:?}, then {now:?}") };
                (identity, if before.2 == now.2 { "unchanged" } else { "changed" })
            }
        };
        self.facts.add(path, Field::Identity, Value::Text(identity));
        self.facts.add(path, Field::Ctime, Value::text(ctime));
    }

    /// Lists a directory. Returns the sorted names without `.` and `..`.
    pub(super) fn list(&mut self, object: &str, directory: &S::File) -> Result<Vec<String>, Errno> {
        let inode = self.system.fstat(directory)?.0;
        if !self.memory.listed.insert(inode) {
            self.memory.cached_reads.insert(inode);
        }
        let mut entries = self.system.getdents(directory)?;
        entries.sort_by(|one, other| one.0.cmp(&other.0));
        self.facts.add(object, Field::Entries, Value::Text(format!("{entries:?}")));
        Ok(entries.into_iter().map(|(name, _)| name).filter(|name| name != "." && name != "..").collect())
    }

    pub(super) fn xattr_names(&mut self, path: &str) -> Result<Vec<String>, Errno> {
        let mut names = self.system.listxattr(path)?;
        // A security module labels the two file systems differently.
        names.retain(|name| !name.starts_with("security."));
        names.sort();
        self.facts.add(path, Field::XattrNames, Value::Text(names.join(" ")));
        Ok(names)
    }

    fn flags(&mut self, object: &str, file: &S::File) {
        let flags = self.system.get_flags(file).map(|flags| (flags & PROTECTION_FLAGS).bits().into());
        self.facts.add(object, Field::Flags, flags.map_or_else(Value::Error, Value::Number));
    }

    fn open_file(&mut self, object: &str, file: &S::File, attributes: &Stat) -> Result<(), Errno> {
        self.flags(object, file);
        let model = self.memory.model(attributes.inode);
        let extents =
            model.check_seeks(|whence, offset| self.system.seek(file, whence, offset, model.size()));
        self.facts.add(object, Field::Extents, Value::Text(extents.err().unwrap_or("within bounds".into())));
        let size = attributes.size;
        // One byte more shows content beyond the reported size.
        let mut content = self.system.read(file, 0, size.min(UNREAD.start) + 1)?;
        if size > UNREAD.end {
            content.extend(self.system.read(file, UNREAD.end, size - UNREAD.end + 1)?);
        }
        self.facts.add(object, Field::Content, Value::Bytes(content));
        Ok(())
    }
}

fn time_class(ns: i64) -> Value {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    if (ns / 1_000_000_000).abs_diff(now as i64) < RECENT_SECONDS {
        Value::text("recent")
    } else {
        Value::Text(format!("{ns} ns"))
    }
}
