//! What the threads of an import share.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_env::token_bucket::TokenBucket;
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use parking_lot::Mutex;

use super::ImportArgs;
use super::claims::Claims;
use super::classes::Classes;
use super::destination::{self, Destination};
use super::item::{self, Item};
use super::moosefs::MooseFs;
use super::report::Report;
use super::state::{Record, State, as_bytes, as_path};
use crate::admin::{self, Cells};
use crate::exit::Exit;
use crate::{Target, interrupt, output};

/// A checkpoint follows this many objects, or this time.
const CHECKPOINT: (usize, Duration) = (4096, Duration::from_secs(5));
/// The coarsest timestamps of a source.
const GRANULARITY: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// A copy that may not be durable yet.
struct Unsynced {
    source: u64,
    record: Record,
    modified: SystemTime,
}

pub(super) struct Job<'a> {
    pub(super) args: &'a ImportArgs,
    target: &'a Target,
    pub(super) source: PathBuf,
    pub(super) device: u64,
    /// Whether the source is MooseFS, also with `--posix-only`.
    pub(super) hides_acls: bool,
    pub(super) moosefs: Option<MooseFs>,
    pub(super) classes: Classes,
    pub(super) destination: Destination,
    pub(super) state: State,
    pub(super) report: Report,
    pub(super) claims: Claims,
    /// A random number.
    pub(super) pass: u64,
    settled_before_s: i64,
    clock: SystemClock,
    bandwidth: Mutex<TokenBucket>,
    /// The copies since the last checkpoint, and its time.
    unsynced: Mutex<(Vec<Unsynced>, Duration)>,
    /// The error of a sync. The library reports it only once, and does not name the file.
    loss: Mutex<Option<String>>,
    cells: OnceLock<Cells>,
    fatal: OnceLock<String>,
    is_interrupted: Arc<AtomicBool>,
}

impl<'a> Job<'a> {
    pub(super) fn new(target: &'a Target, args: &'a ImportArgs) -> Result<Self> {
        let (clock, report, shown) =
            (SystemClock::default(), Report::default(), || output::path(&args.source));
        let margin_s =
            i64::try_from(args.clock_skew.saturating_add(GRANULARITY).as_secs()).unwrap_or(i64::MAX);
        let source = args.source.canonicalize().with_context(shown)?;
        let stat = source.metadata().with_context(shown)?;
        ensure!(stat.is_dir(), "{} is not a directory", shown());
        let has_entries = rustix::fs::Dir::new(item::open(&source).with_context(shown)?)?.nth(2).is_some();

        let hides_acls = MooseFs::holds(&source);
        let moosefs = (hides_acls && !args.posix_only).then(MooseFs::find_tools).transpose()?;
        let path = destination::resolve(target, &args.destination)?;
        let state = State::open(args.state.as_deref(), &source, &path)?;
        let destination = Destination::open(target, args, &source, path, &state.directory)?;
        ensure!(
            has_entries || (!args.delete && destination.find(".".as_ref()).is_none_or(|it| it.size == 0)),
            "{} is empty: check that it is mounted",
            shown()
        );
        let import = |it: &MooseFs| {
            Classes::import(&admin::masters(target)?, &it.classes(&source)?, args.dry_run, &report)
        };
        let classes = moosefs
            .as_ref()
            // Another import may have just created a class.
            .map(|it| import(it).or_else(|_| import(it)))
            .transpose()
            .context("cannot import the storage classes; --posix-only ignores them")?;
        if hides_acls {
            report.omit("the files in the trash of MooseFS", None);
        }
        Ok(Self {
            args,
            target,
            source,
            device: stat.dev(),
            hides_acls,
            moosefs,
            classes: classes.unwrap_or_default(),
            destination,
            state,
            report,
            claims: Claims::default(),
            pass: SystemEntropy.next_u64(),
            settled_before_s: clock.wall().timespec().0.saturating_sub(margin_s),
            clock,
            bandwidth: Mutex::new(TokenBucket::new(args.bandwidth.unwrap_or(0))),
            unsynced: Mutex::default(),
            loss: Mutex::default(),
            cells: OnceLock::new(),
            fatal: OnceLock::new(),
            is_interrupted: interrupt::flag()?,
        })
    }

    /// Fails if the import must stop.
    pub(super) fn check(&self) -> Result<()> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(Exit::Interrupted.error(anyhow!("interrupted; the same command resumes the import")));
        }
        self.fatal.get().map_or(Ok(()), |why| {
            Err(anyhow!("{why}; correct that, and the same command resumes the import"))
        })
    }

    /// Reports progress and signals also while all threads wait, until `done` is closed.
    pub(super) fn watch(&self, done: &Receiver<()>) {
        let mut has_noted = false;
        while done.recv_timeout(PAUSE_MAX) == Err(RecvTimeoutError::Timeout) {
            self.report.show();
            if self.is_interrupted.load(Ordering::Relaxed) && !std::mem::replace(&mut has_noted, true) {
                output::note("finishing the calls in progress; a second signal ends the import at once");
            }
        }
    }

    /// Lists an object's failure, or stops the import if the others would fail too.
    pub(super) fn fail(&self, shown: &Path, error: &anyhow::Error) {
        use ErrorKind::{ConnectionAborted, NotConnected, ReadOnlyFilesystem, StorageFull};
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(ConnectionAborted | NotConnected | ReadOnlyFilesystem | StorageFull))
            || error.is::<fjall::Error>()
        {
            self.fatal.get_or_init(|| format!("while importing {}: {error:#}", output::path(shown)));
        } else if self.source.metadata().is_ok_and(|it| it.dev() != self.device) || !self.source.exists() {
            self.fatal.get_or_init(|| "the source is no longer mounted".into());
        } else if self.check().is_ok() {
            self.report.fail(shown, error);
        }
    }

    /// Makes an administrative call. Like the library, it waits out an outage.
    pub(super) fn administer<T>(&self, call: impl Fn(&Cells) -> Result<T>) -> Result<T> {
        loop {
            let cells = self
                .cells
                .get()
                .map_or_else(|| Cells::open(self.target).map(|it| self.cells.get_or_init(|| it)), Ok);
            match cells.and_then(&call) {
                Err(error) if Exit::of(&error) == Exit::NoLeader => self.check()?,
                result => return result,
            }
        }
    }

    /// Waits until this much may be read from the source.
    pub(super) fn admit(&self, bytes: u64) -> Result<()> {
        let now = self.clock.monotonic();
        let until = now + self.bandwidth.lock().spend(now, bytes);
        while let Some(left) = until.checked_sub(self.clock.monotonic()) {
            self.check()?;
            self.clock.sleep(left.min(PAUSE_MAX));
        }
        self.report.count(|it| it.read_bytes += bytes);
        self.checkpoint_if_due()?;
        self.check()
    }

    /// Whether an object's last change precedes this pass, so that another would alter its stamp.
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
        self.unsynced.lock().0.push(Unsynced {
            source: item.stat.ino(),
            record,
            modified: item.stat.modified()?,
        });
        self.checkpoint_if_due()
    }

    /// Makes further links start from this name of a copy. The pass may still replace the recorded one.
    pub(super) fn prefer_name(&self, item: &Item<'_>) -> Result<()> {
        let path = as_bytes(&item.path()).to_vec();
        let Some(record) = item.record.clone().filter(|it| it.path != path) else { return Ok(()) };
        self.state.put_record(item.stat.ino(), &Record { path, ..record })
    }

    fn checkpoint_if_due(&self) -> Result<()> {
        let mut unsynced = self.unsynced.lock();
        let now = self.clock.monotonic();
        if unsynced.0.is_empty() || (unsynced.0.len() < CHECKPOINT.0 && now < unsynced.1 + CHECKPOINT.1) {
            return Ok(());
        }
        let (copies, _) = std::mem::replace(&mut *unsynced, (Vec::new(), now));
        drop(unsynced);
        self.confirm(copies)
    }

    /// Makes all copies durable, and lets later passes skip them.
    pub(super) fn checkpoint(&self) -> Result<()> {
        let (copies, _) = std::mem::take(&mut *self.unsynced.lock());
        self.confirm(copies)
    }

    fn confirm(&self, copies: Vec<Unsynced>) -> Result<()> {
        let (tree, mut loss) = (self.destination.tree()?, self.loss.lock());
        *loss = loss.take().or_else(|| Some(tree.sync_all().err()?.to_string()));
        if let Some(error) = &*loss {
            self.fatal.get_or_init(|| format!("the cluster could not store everything: {error}"));
            return self.check();
        }
        for Unsynced { source, record, modified } in copies {
            let copy = self
                .destination
                .find(as_path(&record.path))
                .filter(|it| it.inode.raw() == record.inode && it.modified() == modified);
            self.state.put_record(
                source,
                &Record { fingerprint: copy.as_ref().map(item::fingerprint), ..record },
            )?;
        }
        self.state.sync()
    }
}
