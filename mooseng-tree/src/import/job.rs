//! What the threads of an import share.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_admin::{Cluster, Masters, escape};
use mooseng_env::token_bucket::TokenBucket;
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use parking_lot::Mutex;

use super::Options;
use super::classes::{Classes, Transfer};
use super::destination::Destination;
use super::exclude::Excluded;
use super::item::{self, Item};
use super::moosefs::MooseFs;
use super::neighbours::Neighbours;
use super::report::Report;
use super::spare_threads::SpareThreads;
use super::state::{Record, State, as_bytes, as_path};
use crate::claims::Claims;
use crate::error::Interrupted;
use crate::observer::Observer;
use crate::walk;

/// The inode number of the root of a MooseFS mount.
const MOOSEFS_ROOT: u64 = 1;
/// A checkpoint follows this many objects, or this time.
const CHECKPOINT_OBJECTS: usize = 4096;
const CHECKPOINT_EVERY: Duration = Duration::from_secs(5);
/// The coarsest timestamps of a source.
const GRANULARITY: Duration = Duration::from_secs(2);
/// A wait for bandwidth checks this often whether to stop.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// A copy that may not be durable yet.
struct Unsynced {
    source: u64,
    record: Record,
    modified: SystemTime,
}

/// The copies since the last checkpoint.
#[derive(Default)]
struct Backlog {
    copies: Vec<Unsynced>,
    since: Duration,
}

/// Returns a client with an administrator's credentials.
type Connect<'a> = &'a (dyn Fn() -> mooseng_admin::Result<Masters> + Sync);

/// One pass.
pub(super) struct Job<'a> {
    pub(super) options: &'a Options,
    masters: Connect<'a>,
    pub(super) observer: &'a dyn Observer,
    pub(super) source: PathBuf,
    pub(super) device: u64,
    pub(super) excluded: Excluded,
    /// Whether the source is MooseFS, which does not list ACLs among the extended attributes. Unlike `moosefs`, this is
    /// also set with `--posix-only`.
    pub(super) hides_acls: bool,
    pub(super) moosefs: Option<MooseFs>,
    pub(super) classes: Classes,
    /// Whether the pass also looks at the classes of unchanged objects.
    pub(super) checks_all_classes: bool,
    pub(super) destination: Destination,
    pub(super) neighbours: Neighbours,
    pub(super) state: State,
    pub(super) report: Report<'a>,
    pub(super) claims: Claims,
    pub(super) spare_threads: SpareThreads,
    /// A random number that identifies this pass in the state.
    pub(super) pass: u64,
    /// The start of the pass, less a margin for clock skew and coarse timestamps. A ctime before it is *settled*.
    settled_before_s: i64,
    clock: SystemClock,
    bandwidth: Mutex<TokenBucket>,
    backlog: Mutex<Backlog>,
    /// The error of a failed sync. The library reports it only once and does not name the file, so it is kept, and no
    /// copy is confirmed afterwards.
    loss: Mutex<Option<String>>,
    cells: OnceLock<Cluster>,
    /// Why the pass cannot go on.
    fatal: OnceLock<String>,
}

impl<'a> Job<'a> {
    pub(super) fn new(
        options: &'a Options,
        masters: Connect<'a>,
        observer: &'a dyn Observer,
    ) -> Result<Self> {
        let clock = SystemClock::default();
        let report = Report::new(observer);
        let excluded = Excluded::parse(&options.exclude)?;
        let shown = || escape::path(&options.source);
        let margin_s =
            i64::try_from(options.clock_skew.saturating_add(GRANULARITY).as_secs()).unwrap_or(i64::MAX);
        let source = options.source.canonicalize().with_context(shown)?;
        let stat = source.metadata().with_context(shown)?;
        ensure!(stat.is_dir(), "{} is not a directory", shown());
        // Every directory has `.` and `..`, so it has entries only if there is a third name.
        let has_entries =
            rustix::fs::Dir::new(walk::open_source(&source).with_context(shown)?)?.nth(2).is_some();

        let hides_acls = MooseFs::holds(&source);
        let moosefs = (hides_acls && !options.posix_only).then(MooseFs::find_tools).transpose()?;
        let state = State::open(options.state.as_deref(), &source, &options.destination)?;
        let destination = Destination::open(options, &source, &state.directory)?;
        // An empty source may be a mount point without its mount. It is accepted only without `--delete`, and with an
        // empty destination.
        ensure!(
            has_entries
                || (!options.delete && destination.find(".".as_ref()).is_none_or(|copy| copy.size == 0)),
            "{} is empty: check that it is mounted",
            shown()
        );
        let neighbours = Neighbours::find(&state, destination.find(".".as_ref()).as_ref());
        let is_whole = stat.ino() == MOOSEFS_ROOT && options.exclude.is_empty() && neighbours.is_empty();
        let import = |tools: &MooseFs| {
            let transfer =
                Transfer { masters: masters()?, state: &state, report: &report, options, is_whole };
            transfer.run(tools.classes(&source)?)
        };
        let classes = moosefs
            .as_ref()
            // Another import may have just created one of the classes, so a failure gets a second attempt.
            .map(|tools| import(tools).or_else(|_| import(tools)))
            .transpose()
            .context("cannot import the storage classes; --posix-only ignores them")?
            .unwrap_or_default();
        if moosefs.as_ref().is_some_and(|tools| tools.has_patterns(&source)) {
            report.omit("the patterns of mfslistpattern; new files get the class of their directory", None);
        }
        if hides_acls {
            report.omit("the files in the trash of MooseFS", None);
        }
        Ok(Self {
            options,
            masters,
            observer,
            source,
            device: stat.dev(),
            excluded,
            hides_acls,
            moosefs,
            checks_all_classes: classes.may_be_outdated(&state)?,
            classes,
            destination,
            neighbours,
            state,
            report,
            claims: Claims::default(),
            spare_threads: SpareThreads::new(options.jobs.saturating_sub(1).into()),
            pass: SystemEntropy.next_u64(),
            settled_before_s: clock.wall().timespec().0.saturating_sub(margin_s),
            clock,
            bandwidth: Mutex::new(TokenBucket::new(options.bytes_per_second.unwrap_or(0))),
            backlog: Mutex::default(),
            loss: Mutex::default(),
            cells: OnceLock::new(),
            fatal: OnceLock::new(),
        })
    }

    /// Fails if the import must stop.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(!self.observer.should_stop(), Interrupted);
        match self.fatal.get() {
            Some(why) => Err(anyhow!("{why}; correct that, and the same command resumes the import")),
            None => Ok(()),
        }
    }

    /// Lists an object's failure, or stops the import if the others would fail too.
    pub(super) fn fail(&self, shown: &Path, error: &anyhow::Error) {
        use ErrorKind::{ConnectionAborted, NotConnected, ReadOnlyFilesystem, StorageFull};
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(ConnectionAborted | NotConnected | ReadOnlyFilesystem | StorageFull))
            || error.is::<fjall::Error>()
        {
            self.fatal.get_or_init(|| format!("while importing {}: {error:#}", escape::path(shown)));
        } else if self.source.metadata().is_ok_and(|stat| stat.dev() != self.device) || !self.source.exists()
        {
            self.fatal.get_or_init(|| "the source is no longer mounted".into());
        } else if self.check().is_ok() {
            // While the pass is stopping, no further failure is listed.
            self.report.fail(shown, error);
        }
    }

    /// Makes an administrative call. Like the library, it waits out an outage.
    pub(super) fn administer<T>(&self, call: impl Fn(&Cluster) -> Result<T>) -> Result<T> {
        loop {
            match self.cells().and_then(&call) {
                Err(error) if matches!(error.downcast_ref(), Some(mooseng_admin::Error::NoLeader(_))) => {
                    self.check()?
                }
                result => return result,
            }
        }
    }

    /// Fetches the cell map at its first use.
    fn cells(&self) -> Result<&Cluster> {
        if let Some(cells) = self.cells.get() {
            return Ok(cells);
        }
        let fetched = Cluster::fetch(&(self.masters)()?)?;
        Ok(self.cells.get_or_init(|| fetched))
    }

    /// Waits until this much may be read from the source.
    pub(super) fn admit(&self, bytes: u64) -> Result<()> {
        let now = self.clock.monotonic();
        let until = now + self.bandwidth.lock().spend(now, bytes);
        while let Some(left) = until.checked_sub(self.clock.monotonic()) {
            self.check()?;
            self.clock.sleep(left.min(PAUSE_MAX));
        }
        self.report.count(|totals| totals.read_bytes += bytes);
        self.checkpoint_if_due()?;
        self.check()
    }

    /// Whether an object's last change clearly precedes this pass. Any further change then gets another ctime, and so
    /// alters the object's stamp.
    pub(super) fn is_settled(&self, stat: &fs::Metadata) -> bool {
        stat.ctime() < self.settled_before_s
    }

    /// Returns the present attributes at a record's path in the source.
    pub(super) fn source_of(&self, record: &Record) -> Option<fs::Metadata> {
        self.source.join(as_path(&record.path)).symlink_metadata().ok()
    }

    /// Records that an inode is the item's complete copy.
    pub(super) fn copied(&self, item: &Item<'_>, inode: u64) -> Result<()> {
        let record = Record {
            path: as_bytes(&item.path()).into(),
            inode,
            stamp: item::stamp(&item.stat),
            is_settled: self.is_settled(&item.stat),
            acls: item.acl_hash(),
            pass: self.pass,
            fingerprint: None,
        };
        self.state.put_record(item.stat.ino(), &record)?;
        self.backlog.lock().copies.push(Unsynced {
            source: item.stat.ino(),
            record,
            modified: item.stat.modified()?,
        });
        self.checkpoint_if_due()
    }

    /// Records the item's path as the name of its copy, so that further hard links start from it. The name that was
    /// recorded before may still be replaced by this pass.
    pub(super) fn prefer_name(&self, item: &Item<'_>) -> Result<()> {
        let path = as_bytes(&item.path()).to_vec();
        let Some(record) = item.record.clone().filter(|record| record.path != path) else { return Ok(()) };
        self.state.put_record(item.stat.ino(), &Record { path, ..record })
    }

    fn checkpoint_if_due(&self) -> Result<()> {
        let mut backlog = self.backlog.lock();
        let now = self.clock.monotonic();
        let is_due = backlog.copies.len() >= CHECKPOINT_OBJECTS || now >= backlog.since + CHECKPOINT_EVERY;
        if backlog.copies.is_empty() || !is_due {
            return Ok(());
        }
        backlog.since = now;
        let copies = std::mem::take(&mut backlog.copies);
        drop(backlog);
        self.confirm(copies)
    }

    /// Makes all copies durable, and lets later passes skip them.
    pub(super) fn checkpoint(&self) -> Result<()> {
        let copies = std::mem::take(&mut self.backlog.lock().copies);
        self.confirm(copies)
    }

    /// Syncs, and records the fingerprints of those copies that no other program has changed meanwhile.
    fn confirm(&self, copies: Vec<Unsynced>) -> Result<()> {
        let tree = self.destination.tree()?;
        let mut loss = self.loss.lock();
        if loss.is_none() {
            *loss = tree.sync_all().err().map(|error| error.to_string());
        }
        if let Some(error) = &*loss {
            self.fatal.get_or_init(|| format!("the cluster could not store everything: {error}"));
            return self.check();
        }
        for Unsynced { source, record, modified } in copies {
            let copy = self
                .destination
                .find(as_path(&record.path))
                .filter(|copy| copy.inode.raw() == record.inode && copy.modified() == modified);
            self.state.put_record(
                source,
                &Record { fingerprint: copy.as_ref().map(item::fingerprint), ..record },
            )?;
        }
        self.state.sync()
    }
}
