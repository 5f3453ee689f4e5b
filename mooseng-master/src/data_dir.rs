//! Opens a master's data directory: its identity, store and log. Damaged data is moved aside.
//!
//! ```text
//! DATA/cluster.id       the cluster and this master's id: its number, and the incarnation of this directory
//! DATA/format           the format of the directory
//! DATA/known-masters    the members' addresses, unless the configuration has always had them
//! DATA/log/             the Raft log
//! DATA/store*           the namespace's rows
//! DATA/cell-XXXX/       the stores of a cell other than the root cell
//! DATA/removed-cell-*/  the stores of a cell that this master no longer hosts
//! DATA/out-of-service   why this master must not be started again, if so
//! DATA/lost-log         why the next start must create a new incarnation, if so
//! DATA/damaged-N/       the files of an earlier incarnation, kept for inspection
//! ```

pub(crate) mod cells;
mod identity;
mod legacy;
mod replace;
mod stores;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use mooseng_env::known_masters::KnownMasters;
use mooseng_env::{Disk, Entropy, FsDisk};
use mooseng_meta::MetaState;
use mooseng_meta::legacy::LoggedEntry;
use mooseng_types::{CellId, FormatVersions, MasterId};

pub(crate) use self::replace::replace;
use self::stores::{open_store, storeless};
use crate::cache_enhanced::{HotRows, RowCache};
use crate::config::Config;
use crate::group::{follows_map, required_version};
use crate::raft::log::{LogFormatError, LogOpenError, LogOptions, Segments};
use crate::raft::{LogEntry, Recovered};
use crate::store::damage::DamagedStore;
use crate::store::{FjallStore, StorePlace};

/// The size of a log segment: a few seconds of full load.
pub(crate) const SEGMENT_BYTES: u64 = 16 << 20;
pub(crate) const OUT_OF_SERVICE: &str = "out-of-service";
const LOST_LOG: &str = "lost-log";
const CLUSTER_ID: &str = "cluster.id";
const HOT_ROWS: &str = "hot-rows";
const FORMAT_FILE: &str = "format";
const FORMAT: &str = "mooseng master, format 1\n";
/// The advice for data that this release cannot decode.
const UNREADABLE: &str =
    "a later release wrote it, or it is damaged: run the release that wrote it, or see docs/operations.md";
const ASIDE: &str = "damaged-";

/// The opened contents of a data directory.
pub(crate) struct Opened {
    pub(crate) id: MasterId,
    /// The root group's state and recovered log.
    pub(crate) root: (MetaState, Recovered),
    /// The states and recovered logs of the other cells.
    pub(crate) others: Vec<(MetaState, Recovered)>,
    /// The cells whose replicas are out of service. Their stores are not open.
    pub(crate) closed: Vec<CellId>,
    /// The stores that could not be opened. Their cells have empty states; without the root cell's store, all have.
    pub(crate) damaged: Vec<DamagedStore>,
    pub(crate) segments: Segments,
    pub(crate) place: StorePlace,
    /// The row cache shared by all stores.
    pub(crate) cache: RowCache,
    /// The cache warm-up file of each store.
    pub(crate) hot: Vec<HotRows<FjallStore>>,
    /// Whether an earlier incarnation of this directory was moved aside.
    pub(crate) lost_group: bool,
}

/// Opens the directory of `config`, which this process has locked. A log that lost durable data is moved aside if other
/// masters may have that data; this master then rejoins as a new one.
pub(crate) fn open(config: &Config, entropy: &dyn Entropy) -> anyhow::Result<Opened> {
    let data = &config.data;
    refuse_if_out_of_service(data)?;
    check_format_file(data)?;
    if data
        .join(LOST_LOG)
        .try_exists()
        .with_context(|| format!("look for {LOST_LOG} in {}", data.display()))?
    {
        reset_directory(data).context("move aside a log that lacks acknowledged entries")?;
    }
    identity::release_if_unused(config, entropy)?;
    match try_open(config, entropy) {
        Err(error) if has_peers(config) && is_damage(&error) => {
            let aside = move_aside(data).context("move a damaged log and its store aside")?;
            tracing::error!(
                error = format!("{error:#}"),
                aside = %aside.display(),
                "the log is damaged; moved local state aside; resyncing from the other masters"
            );
            try_open(config, entropy)
        }
        other => other,
    }
}

/// Opens the directory of `config` like [`open`], but treats damage as an error and moves nothing aside.
pub(crate) fn open_undamaged(config: &Config, entropy: &dyn Entropy) -> anyhow::Result<Opened> {
    refuse_if_out_of_service(&config.data)?;
    let mut opened = try_open(config, entropy)?;
    match opened.damaged.pop() {
        Some(store) => Err(store.into()),
        None => Ok(opened),
    }
}

/// Whether other masters are known, without the store.
fn has_peers(config: &Config) -> bool {
    config.peers.len() > 1 || KnownMasters::in_data(&config.data).read(&FsDisk).len() > 1
}

fn is_damage(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(LogOpenError::Format { source, .. }) => !matches!(source, LogFormatError::LaterFormat(_)),
        other => matches!(other, Some(LogOpenError::Damaged { .. } | LogOpenError::Missing(_))),
    }
}

/// Opens the directory, converts it if it is in the legacy format, and refuses it if it is in an unknown one.
fn try_open(config: &Config, entropy: &dyn Entropy) -> anyhow::Result<Opened> {
    let data = &config.data;
    let has_format_file = check_format_file(data)?;
    let mut opened = open_files(config, entropy)?;
    // Without a format file the store may still have to be converted, which a damaged one cannot be.
    if !has_format_file && let Some(store) = opened.damaged.pop() {
        return Err(store.into());
    }
    let (root_state, root_log) = &opened.root;
    if legacy::is_legacy(root_state, root_log, has_format_file) {
        convert(opened).with_context(|| {
            format!("convert {} from release 113c388; the next start tries again", data.display())
        })?;
        opened = open_files(config, entropy)?;
    }
    for (state, log) in std::iter::once(&opened.root).chain(&opened.others) {
        check_readable(state, log)
            .with_context(|| format!("{} cannot be read; {UNREADABLE}", data.display()))?;
    }
    if !has_format_file {
        let path = data.join(FORMAT_FILE);
        FsDisk.write_whole(&path, FORMAT.as_bytes()).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(opened)
}

/// Takes `opened` by value, so that the old store is closed on return.
fn convert(opened: Opened) -> anyhow::Result<()> {
    let Opened { root: (state, log), mut segments, place, .. } = opened;
    legacy::convert(&place, &state, &mut segments, log)
}

/// Whether the directory has a format file; earlier releases write none. Fails if the file names another format.
fn check_format_file(data: &Path) -> anyhow::Result<bool> {
    let path = data.join(FORMAT_FILE);
    match std::fs::read(&path) {
        Ok(found) if found == FORMAT.as_bytes() => Ok(true),
        Ok(found) => {
            let found = String::from_utf8_lossy(&found);
            bail!(
                "{} says {:?}, this release supports {:?}; {UNREADABLE}",
                path.display(),
                mooseng_env::excerpt::first_line(&found),
                FORMAT.trim()
            )
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Whether a log entry carries a command. Other entries change the group, or mark the start of a term.
fn holds_command(entry: &LogEntry) -> bool {
    entry.kind == 0 && !entry.data.is_empty()
}

/// Fails if sampled rows, or entries that have yet to be applied, do not decode.
fn check_readable(state: &MetaState, log: &Recovered) -> anyhow::Result<()> {
    state.probe_formats()?;
    let pending = log.entries.iter().filter(|entry| entry.index > state.applied_index());
    for entry in pending.filter(|entry| holds_command(entry)) {
        LoggedEntry::decode(&entry.data).with_context(|| format!("log entry {}", entry.index))?;
    }
    Ok(())
}

fn open_files(config: &Config, entropy: &dyn Entropy) -> anyhow::Result<Opened> {
    let data = &config.data;
    let id = identity::load_or_create(data, config.cluster, config.number, entropy)?;
    std::fs::create_dir_all(data.join("log"))
        .with_context(|| format!("create {}", data.join("log").display()))?;
    // A killed process may have left unsynced directory entries, on which the following steps depend.
    FsDisk.sync_dir(data).with_context(|| format!("sync {}", data.display()))?;
    let options = LogOptions {
        dir: data.join("log"),
        segment_bytes: SEGMENT_BYTES,
        cluster: config.cluster,
        master: id,
    };
    let place = StorePlace::new(data);
    let cache = RowCache::new(config.cache);
    let mut hot = Vec::new();
    // A damaged store is not fatal yet: `open_replica` decides about it once the log is open.
    let store = match open_store(&cache, &place, CellId::ROOT, &mut hot) {
        Err(error) if !error.is::<DamagedStore>() => return Err(error),
        store => store,
    };
    let (mut segments, mut recovered) = Segments::open(Arc::new(FsDisk), options)?;
    let mut others = Vec::new();
    let mut damaged = Vec::new();
    let root = open_replica(config, store, &mut segments, &mut recovered, &mut damaged)?;
    let (root_state, _) = &root;
    let mut found = cells::Found::default();
    if damaged.is_empty() {
        found = cells::find(&place, root_state, &mut segments, &mut recovered)?;
        // The cells that the key `cells` adds, for benchmarks, are not in the cell map.
        found
            .in_service
            .extend((1..config.cells).map(CellId::from_raw).filter(|cell| !follows_map(root_state, *cell)));
    } else {
        // No cell is served without the root cell's rows, but each keeps this master's vote.
        recovered.retain(|cell, _| !place.of(*cell).dir().join(OUT_OF_SERVICE).exists());
        others.extend(
            std::mem::take(&mut recovered).into_iter().filter_map(|(cell, log)| storeless(cell, log)),
        );
    }
    let cells::Found { in_service, closed } = found;
    for &cell in &in_service {
        let store = open_store(&cache, &place.of(cell), cell, &mut hot);
        others.push(open_replica(config, store, &mut segments, &mut recovered, &mut damaged)?);
    }
    // Opening a cell has removed its log from `recovered`, so any that is left belongs to no known cell.
    if let Some(cell) = recovered.into_keys().next() {
        bail!(
            "the log in {} has entries of {cell}, which `cells` does not cover: raise it again",
            data.display()
        );
    }
    // The log has confirmed that the current stores are the right ones. Until now, another one could have been the only copy.
    let is_intact = |cell: &CellId| damaged.iter().all(|store| store.cell != *cell);
    for place in in_service.into_iter().chain([CellId::ROOT]).filter(is_intact).map(|cell| place.of(cell)) {
        place.tidy().with_context(|| format!("remove unused stores in {}", place.dir().display()))?;
    }
    let lost_group = has_moved_aside(data).with_context(|| format!("list {}", data.display()))?;
    Ok(Opened { id, root, others, closed, damaged, segments, place, cache, hot, lost_group })
}

/// Pairs a store with its log. If the store is damaged and another master may have a copy, the log suffices.
fn open_replica(
    config: &Config,
    store: anyhow::Result<MetaState>,
    segments: &mut Segments,
    recovered: &mut BTreeMap<CellId, Recovered>,
    damaged: &mut Vec<DamagedStore>,
) -> anyhow::Result<(MetaState, Recovered)> {
    let store: DamagedStore = match store {
        Ok(state) => return reconcile_log(&config.data, config.levels, state, segments, recovered),
        Err(error) => error.downcast()?,
    };
    let log = recovered.remove(&store.cell);
    if !has_peers(config) && store.cell == CellId::ROOT {
        return Err(store.into());
    }
    let Some(replica) = log.and_then(|log| storeless(store.cell, log)) else { return Err(store.into()) };
    tracing::error!(dir = %store.dir.display(), why = store.why, "the metadata store is damaged; waiting for a copy from the leader. If there is none, see docs/masters.md");
    damaged.push(store);
    Ok(replica)
}

/// Reconciles the log with a store.
fn reconcile_log(
    data: &Path,
    levels: FormatVersions,
    state: MetaState,
    segments: &mut Segments,
    recovered: &mut BTreeMap<CellId, Recovered>,
) -> anyhow::Result<(MetaState, Recovered)> {
    let mut recovered = recovered.remove(&state.cell()).unwrap_or_default();
    let level = required_version(&state, &recovered.entries);
    ensure!(
        levels.has(level),
        "{} has format version {level}, this master supports {levels}: run a release that supports it, or raise format_version_max",
        data.display()
    );
    segments
        .align_with_store(state.cell(), state.base(), &mut recovered)
        .context("reconcile the log with the store")?;
    let (purged_index, _) = recovered.purged;
    let last = recovered.entries.last().map_or(purged_index, |entry| entry.index);
    ensure!(
        purged_index <= state.applied_index() && state.applied_index() <= last,
        "the log in {} holds entries {}..={last}, but the store is at {}: one of the two is out of date; restore both from one backup, or see docs/operations.md",
        data.display(),
        purged_index + 1,
        state.applied_index()
    );
    Ok((state, recovered))
}

fn refuse_if_out_of_service(data: &Path) -> anyhow::Result<()> {
    let path = data.join(OUT_OF_SERVICE);
    match std::fs::read_to_string(&path) {
        Ok(why) => bail!(
            "{}; to let it come back as a new master, move {} away (docs/operations.md)",
            mooseng_env::excerpt::message(why.trim()),
            data.display()
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Records that this master must not be restarted as it is.
pub(crate) fn take_out_of_service(data: &Path, why: &str) -> io::Result<()> {
    FsDisk.write_whole(&data.join(OUT_OF_SERVICE), why.as_bytes())
}

/// Records that this master's log lacks acknowledged entries, so that the next start creates a new incarnation.
pub(crate) fn record_lost_log(data: &Path, why: &str) -> io::Result<()> {
    FsDisk.write_whole(&data.join(LOST_LOG), why.as_bytes())
}

/// Resets the directory for a new incarnation. The marker file is removed last, so that an interrupted reset is
/// repeated.
fn reset_directory(data: &Path) -> io::Result<()> {
    if data.join(CLUSTER_ID).try_exists()? || data.join("log").try_exists()? {
        let aside = move_aside(data)?;
        tracing::warn!(aside = %aside.display(), "moved local state aside; resyncing from the other masters");
    }
    std::fs::remove_file(data.join(LOST_LOG))?;
    FsDisk.sync_dir(data)
}

fn has_moved_aside(data: &Path) -> io::Result<bool> {
    let mut names = FsDisk.list(data)?.into_iter();
    Ok(names.any(|path| {
        path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with(ASIDE))
    }))
}

/// Moves all files of this incarnation aside. Nothing is deleted.
fn move_aside(data: &Path) -> io::Result<PathBuf> {
    move_aside_as(data, ASIDE)
}

fn move_aside_as(data: &Path, prefix: &str) -> io::Result<PathBuf> {
    let mut number = 1;
    let aside = loop {
        let aside = data.join(format!("{prefix}{number}"));
        match std::fs::create_dir(&aside) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            done => break done.map(|()| aside)?,
        }
    };
    // Move the identity first and the log last. After an interruption, the next start finds another member's log and
    // moves the remaining files aside too.
    rename_if_there(&data.join(CLUSTER_ID), &aside.join(CLUSTER_ID))?;
    FsDisk.sync_dir(data)?;
    for entry in std::fs::read_dir(data)? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
        if name.starts_with("store") || name.starts_with("cell-") {
            std::fs::rename(&path, aside.join(name))?;
        }
    }
    FsDisk.sync_dir(data)?;
    rename_if_there(&data.join("log"), &aside.join("log"))?;
    FsDisk.sync_dir(&aside)?;
    FsDisk.sync_dir(data)?;
    Ok(aside)
}

/// Renames a file unless it is missing, since an interrupted attempt may have moved it.
fn rename_if_there(from: &Path, to: &Path) -> io::Result<()> {
    match std::fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
