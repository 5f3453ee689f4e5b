//! Examines files below the working directory, and turns what two file systems cannot share into comparable facts.
//!
//! Inode numbers become relations between names. A time is either one that a program has set, or "recent".

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::time::{SystemTime, UNIX_EPOCH};

use mooseng_types::CHUNK_SIZE;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, IFlags, Mode, OFlags, Statx, StatxAttributes, StatxFlags, StatxTimestamp,
};
use rustix::io::Errno;

use super::facts::{Facts, Field, Value};
use super::program::{DIRECTORIES, FILES, SLOTS};
use super::syscall::{Handle, errno};
use crate::suite::sparse_file::SparseFile;

pub(super) const PROTECTION_FLAGS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);
/// Times within this distance of the present are "recent".
const RECENT_SECONDS: u64 = 6 * 3600;
/// Programs write near the start and near the end of the first chunk. The hole between is not read.
const UNREAD: std::ops::Range<u64> = 4 << 20..CHUNK_SIZE - (256 << 10);
/// More than any extended attribute or list of them that a program sets.
const XATTR_BYTES_MAX: usize = 1024;

type Time = (i64, u32);

/// What the processes of one program remember about their file system. It outlives a mount.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Models of the regular files, by inode number.
    models: HashMap<u64, SparseFile>,
    /// The inode number, birth time and `ctime` of each inode when it was last examined.
    seen: HashMap<Handle, (u64, Time, Time)>,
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
pub(super) struct Observer<'a> {
    pub(super) memory: &'a mut Memory,
    pub(super) facts: Facts,
    /// The first name at which this step met each inode.
    names: HashMap<u64, String>,
}

impl<'a> Observer<'a> {
    pub(super) fn new(memory: &'a mut Memory) -> Self {
        Observer { memory, facts: Facts::default(), names: HashMap::new() }
    }

    pub(super) fn watch(&mut self) {
        for path in DIRECTORIES.into_iter().chain(FILES) {
            if let Err(error) = self.attributes(CWD, path) {
                self.facts.add(path, Field::Mode, Value::Error(error));
            }
        }
    }

    /// Examines a path and everything below it.
    pub(super) fn inspect(&mut self, path: &str) -> Result<(), Errno> {
        let attributes = self.attributes(CWD, path)?;
        // A mount does not see `O_NOATIME` in a listing, nor when the kernel opens a file to get its flags.
        self.memory.cached_reads.insert(attributes.stx_ino);
        let mut values = String::new();
        for name in self.xattr_names(path)? {
            values.push_str(&format!("{name}={:02x?} ", get_xattr(path, &name)?));
        }
        self.facts.add(path, Field::Xattrs, Value::Text(values));
        let open = || rustix::fs::open(path, OFlags::RDONLY | OFlags::NOATIME, Mode::empty()).map(File::from);
        match file_type(&attributes) {
            FileType::RegularFile => self.open_file(path, &open()?, &attributes)?,
            FileType::Directory => {
                let directory = open()?;
                self.flags(path, &directory);
                for name in self.list(path, &directory)? {
                    self.inspect(format!("{path}/{name}").trim_start_matches("./"))?;
                }
            }
            FileType::Symlink => {
                let target = rustix::fs::readlink(path, Vec::new())?;
                self.facts.add(path, Field::Target, Value::text(target.to_string_lossy()));
            }
            _ => {}
        }
        Ok(())
    }

    /// Examines a file that was opened by its handle.
    pub(super) fn inspect_open(&mut self, file: &File) -> Result<(), Errno> {
        let attributes = self.attributes(file.as_fd(), "")?;
        self.memory.cached_reads.insert(attributes.stx_ino);
        match file_type(&attributes) {
            FileType::Directory => self.list("", file).map(drop),
            _ => self.open_file("", file, &attributes),
        }
    }

    /// Examines the attributes of a path, or of `directory` itself if the path is empty.
    pub(super) fn attributes(&mut self, directory: BorrowedFd<'_>, path: &str) -> Result<Statx, Errno> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
        let found = rustix::fs::statx(directory, path, flags, StatxFlags::BASIC_STATS | StatxFlags::BTIME)?;
        let first_name = self.names.entry(found.stx_ino).or_insert_with(|| path.to_owned()).clone();
        let protection = found.stx_attributes & (StatxAttributes::IMMUTABLE | StatxAttributes::APPEND);
        let has_btime = found.stx_mask & StatxFlags::BTIME.bits() != 0;
        let is_directory = file_type(&found) == FileType::Directory;
        let mut add = |field, value| self.facts.add(path, field, value);
        add(Field::Mode, Value::Text(format!("0{:o}", found.stx_mode)));
        add(Field::Owner, Value::Text(format!("{}:{}", found.stx_uid, found.stx_gid)));
        add(Field::Links, Value::Number(found.stx_nlink.into()));
        add(Field::SameInode, Value::Text(first_name));
        add(if is_directory { Field::DirectorySize } else { Field::Size }, Value::Number(found.stx_size));
        add(Field::Device, Value::Text(format!("{}:{}", found.stx_rdev_major, found.stx_rdev_minor)));
        add(Field::StatxFlags, Value::Number(protection.bits()));
        add(Field::Mtime, time_class(found.stx_mtime));
        add(Field::Btime, if has_btime { time_class(found.stx_btime) } else { Value::Absent });
        // Following a symbolic link counts as reading it, so the observer cannot leave that time alone.
        if file_type(&found) != FileType::Symlink {
            add(Field::Atime, time_class(found.stx_atime));
        }
        if self.memory.cached_reads.contains(&found.stx_ino) {
            self.facts.cached_reads.insert(path.to_owned());
        }
        if file_type(&found) == FileType::RegularFile {
            let (low, high) = self.memory.model(found.stx_ino).sector_bounds().into_inner();
            let (field, bounds) = if self.memory.is_clean {
                (Field::Sectors, low..=high)
            } else {
                (Field::DirtySectors, low.min(1)..=high.max(found.stx_size.div_ceil(512)).max(1))
            };
            self.facts.add_bounded(path, field, found.stx_blocks, bounds);
        } else {
            self.facts.add(path, Field::OtherSectors, Value::Number(found.stx_blocks));
        }
        match Handle::of(directory, path) {
            Ok(handle) => self.history(path, handle, &found),
            Err(error) => self.facts.add(path, Field::Identity, Value::Error(error)),
        }
        Ok(found)
    }

    /// Compares an inode with its previous observation. Handles identify inodes, because ext4 reuses their numbers.
    fn history(&mut self, path: &str, handle: Handle, found: &Statx) {
        let now = (found.stx_ino, time(found.stx_btime), time(found.stx_ctime));
        let (identity, ctime) = match self.memory.seen.insert(handle, now) {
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
    pub(super) fn list(&mut self, object: &str, directory: &File) -> Result<Vec<String>, Errno> {
        let inode = rustix::fs::fstat(directory)?.st_ino;
        if !self.memory.listed.insert(inode) {
            self.memory.cached_reads.insert(inode);
        }
        let mut entries = Vec::new();
        for entry in Dir::new(rustix::io::dup(directory)?)? {
            let entry = entry?;
            entries.push((entry.file_name().to_string_lossy().into_owned(), entry.file_type()));
        }
        entries.sort_by(|one, other| one.0.cmp(&other.0));
        self.facts.add(object, Field::Entries, Value::Text(format!("{entries:?}")));
        Ok(entries.into_iter().map(|(name, _)| name).filter(|name| name != "." && name != "..").collect())
    }

    pub(super) fn xattr_names(&mut self, path: &str) -> Result<Vec<String>, Errno> {
        let mut list = vec![0u8; XATTR_BYTES_MAX];
        let length = rustix::fs::llistxattr(path, &mut list[..])?;
        let text = String::from_utf8_lossy(&list[..length]);
        // A security module labels the two file systems differently.
        let own = text.split_terminator('\0').filter(|name| !name.starts_with("security."));
        let mut names: Vec<String> = own.map(str::to_owned).collect();
        names.sort();
        self.facts.add(path, Field::XattrNames, Value::Text(names.join(" ")));
        Ok(names)
    }

    fn flags(&mut self, object: &str, file: &File) {
        let flags = rustix::fs::ioctl_getflags(file).map(|flags| (flags & PROTECTION_FLAGS).bits().into());
        self.facts.add(object, Field::Flags, flags.map_or_else(Value::Error, Value::Number));
    }

    fn open_file(&mut self, object: &str, file: &File, attributes: &Statx) -> Result<(), Errno> {
        self.flags(object, file);
        let extents = self.memory.model(attributes.stx_ino).check_extents(file);
        self.facts.add(object, Field::Extents, Value::Text(extents.err().unwrap_or("within bounds".into())));
        let size = attributes.stx_size;
        // One byte more shows content beyond the reported size.
        let mut content = read(file, 0, size.min(UNREAD.start) + 1)?;
        if size > UNREAD.end {
            content.extend(read(file, UNREAD.end, size - UNREAD.end + 1)?);
        }
        self.facts.add(object, Field::Content, Value::Bytes(content));
        Ok(())
    }
}

/// Reads until the range or the file ends.
pub(super) fn read(file: &File, offset: u64, length: u64) -> Result<Vec<u8>, Errno> {
    let (mut bytes, mut filled) = (vec![0; length as usize], 0);
    loop {
        let count = file.read_at(&mut bytes[filled..], offset + filled as u64).map_err(errno)?;
        filled += count;
        if count == 0 || filled == bytes.len() {
            bytes.truncate(filled);
            return Ok(bytes);
        }
    }
}

pub(super) fn get_xattr(path: &str, name: &str) -> Result<Vec<u8>, Errno> {
    let mut value = vec![0u8; XATTR_BYTES_MAX];
    let length = rustix::fs::lgetxattr(path, name, &mut value[..])?;
    value.truncate(length);
    Ok(value)
}

/// Returns the bits of [`PROTECTION_FLAGS`] that a path has, or none if it cannot be examined.
pub(super) fn protection(directory: BorrowedFd<'_>, path: &str) -> u64 {
    let found = rustix::fs::statx(directory, path, AtFlags::EMPTY_PATH, StatxFlags::empty());
    found.map_or(0, |found| found.stx_attributes.bits() & u64::from(PROTECTION_FLAGS.bits()))
}

fn file_type(attributes: &Statx) -> FileType {
    FileType::from_raw_mode(attributes.stx_mode.into())
}

fn time(stamp: StatxTimestamp) -> Time {
    (stamp.tv_sec, stamp.tv_nsec)
}

fn time_class(stamp: StatxTimestamp) -> Value {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    if stamp.tv_sec.abs_diff(now as i64) < RECENT_SECONDS {
        Value::text("recent")
    } else {
        Value::Text(format!("{}.{:09}", stamp.tv_sec, stamp.tv_nsec))
    }
}
