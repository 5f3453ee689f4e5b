//! What earlier passes have copied, in a local database. Without it, a pass compares everything.

use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use mooseng_admin::escape;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

const MEMORY_BYTES: u64 = 8 << 20;

/// The first byte of a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Table {
    /// A source inode, and its [`Record`].
    Records = 1,
    /// A MooseFS chunk and a source inode that has it.
    Chunks = 2,
    /// A directory's path, and its limits.
    Quotas = 3,
    /// A path that the source lacks.
    Extra = 4,
    /// An inode or chunk, and the last dry run that has counted it.
    Counted = 5,
    /// An inode of the destination, and the source inode that has taken it over from another.
    Owners = 6,
    /// Has a row while a pass may hold write leases.
    Running = 7,
    /// Has one row, which identifies the source and the destination.
    Pairing = 8,
    /// A path in the source on which a file system was mounted.
    MountPoints = 9,
    /// The name of a class in MooseFS, and the definition that a pass has last given it in the cluster.
    Classes = 10,
    /// Has one row, with the names of the classes that the recorded copies may have in MooseFS.
    ClassNames = 11,
}

/// The copy of a source inode.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    /// One of its names, below the source and the destination.
    #[prost(bytes = "vec", tag = "1")]
    pub(super) path: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) inode: u64,
    /// The source's state before it was read.
    #[prost(fixed64, tag = "3")]
    pub(super) stamp: u64,
    /// Whether any later change alters the stamp.
    #[prost(bool, tag = "4")]
    pub(super) is_settled: bool,
    /// A hash of the ACLs, whose changes MooseFS does not show in the ctime.
    #[prost(fixed64, tag = "5")]
    pub(super) acls: u64,
    /// The pass that made the copy.
    #[prost(fixed64, tag = "6")]
    pub(super) pass: u64,
    /// The copy's state, once it is durable.
    #[prost(fixed64, optional, tag = "7")]
    pub(super) fingerprint: Option<u64>,
}

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(super) fn as_bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

pub(super) struct State {
    database: Database,
    rows: Keyspace,
    pub(super) directory: PathBuf,
}

fn key(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

impl State {
    /// Opens and locks the state of one pair of directories.
    pub(super) fn open(parent: Option<&Path>, source: &Path, destination: &Path) -> Result<Self> {
        let home = || {
            std::env::var_os("XDG_STATE_HOME")
                .map(PathBuf::from)
                .filter(|path| path.is_absolute())
                .or_else(|| Some(std::env::home_dir()?.join(".local/state")))
        };
        let parent = parent
            .map(Path::to_owned)
            .or_else(|| Some(home()?.join("mooseng")))
            .context("pass --state DIR")?;
        let directory = std::path::absolute(parent)?
            .join(format!("import-{:016x}", xxh3_64(&[as_bytes(source), as_bytes(destination)].join(&0))));
        let shown = escape::path(&directory);
        // The directory may not exist yet, so its nearest existing ancestor is examined.
        let is_in_source = directory
            .ancestors()
            .find_map(|ancestor| ancestor.canonicalize().ok())
            .is_some_and(|real| real.starts_with(source));
        ensure!(
            !is_in_source && !crate::mount::is_on_mount(&directory),
            "{shown} is in the source or the cluster: name a local directory with --state"
        );
        let advice = || format!("cannot use {shown}; remove it, or name another directory with --state");
        DirBuilder::new().recursive(true).mode(0o700).create(&directory).with_context(advice)?;
        let database = match Database::builder(&directory).cache_size(MEMORY_BYTES).worker_threads(1).open() {
            Err(fjall::Error::Locked) => bail!("another import between these directories is running"),
            opened => opened.with_context(advice)?,
        };
        let rows = database
            .keyspace("rows", || KeyspaceCreateOptions::default().max_memtable_size(MEMORY_BYTES))
            .with_context(advice)?;
        Ok(Self { database, rows, directory })
    }

    fn checked<T>(&self, result: fjall::Result<T>) -> Result<T> {
        result.with_context(|| {
            format!("the state in {} has failed; check its disk, or remove it", escape::path(&self.directory))
        })
    }

    pub(super) fn get<M: Message + Default>(&self, table: Table, name: &[u8]) -> Result<Option<M>> {
        Ok(self.checked(self.rows.get(key(table, name)))?.map(|value| M::decode(&*value)).transpose()?)
    }

    pub(super) fn put(&self, table: Table, name: &[u8], value: &impl Message) -> Result<()> {
        ensure!(name.len() < u16::MAX.into(), "the path is too long");
        self.checked(self.rows.insert(key(table, name), value.encode_to_vec()))
    }

    pub(super) fn remove(&self, table: Table, name: &[u8]) -> Result<()> {
        self.checked(self.rows.remove(key(table, name)))
    }

    pub(super) fn scan<M: Message + Default>(
        &self,
        table: Table,
        prefix: &[u8],
    ) -> impl Iterator<Item = Result<(Vec<u8>, M)>> {
        self.rows.prefix(key(table, prefix)).map(|row| {
            let (key, value) = self.checked(row.into_inner())?;
            Ok((key[1..].to_vec(), M::decode(&*value)?))
        })
    }

    /// Returns a source inode's record, unless its copy belongs to another by now.
    pub(super) fn record(&self, inode: u64) -> Result<Option<Record>> {
        let Some(record) = self.get::<Record>(Table::Records, &inode.to_be_bytes())? else { return Ok(None) };
        let owner: Option<u64> = self.get(Table::Owners, &record.inode.to_be_bytes())?;
        Ok(owner.is_none_or(|owner| owner == inode).then_some(record))
    }

    pub(super) fn put_record(&self, inode: u64, record: &Record) -> Result<()> {
        self.put(Table::Records, &inode.to_be_bytes(), record)
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.checked(self.database.persist(PersistMode::SyncData))
    }
}
