//! Converts a data directory of release 113c388 ([`mooseng_meta::legacy`]). Every step survives a crash.
//!
//! 1. The converted rows go into a new store. The directory is still valid for the old release.
//! 2. One log batch replaces all entries with their converted form. Repeating this step changes nothing.
//! 3. The new store becomes the current one, which ends the conversion.

use anyhow::Context as _;
use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_meta::legacy::{RowConverter, convert_entry, is_legacy_log, is_legacy_store};
use mooseng_types::{CellId, FormatVersion};

use super::holds_command;
use crate::raft::log::Segments;
use crate::raft::{Persist, Recovered};
use crate::store::{IncomingStore, StorePlace};

/// Whether the directory needs the conversion. The row of the root directory shows the format. If the store lacks that
/// row, the log's commands decide, unless a format file or a later format version rules out the legacy release.
pub(super) fn is_legacy(state: &MetaState, log: &Recovered, has_format_file: bool) -> bool {
    is_legacy_store(&**state.store()).unwrap_or_else(|| {
        let commands = log.entries.iter().filter(|entry| holds_command(entry));
        !has_format_file
            && state.format_version() == FormatVersion::FIRST
            && is_legacy_log(commands.map(|entry| &entry.data[..]))
    })
}

/// Converts the store and the log. The caller has to open both again.
pub(super) fn convert(
    place: &StorePlace,
    state: &MetaState,
    segments: &mut Segments,
    log: Recovered,
) -> anyhow::Result<()> {
    tracing::info!(data = %place.dir().display(), "converting the data directory from the format of release 113c388");
    let converted = convert_log(log)?;
    let dir = place.fresh()?;
    copy_rows(state, IncomingStore::begin(&dir)?)?;
    segments.append(&[(CellId::ROOT, converted)]).context("write the converted log")?;
    place.switch(&dir).context("switch to the converted store")?;
    Ok(())
}

/// Returns the log as one batch of converted entries. Applied entries are converted too, because the leader sends them
/// to masters that lag behind.
pub(super) fn convert_log(log: Recovered) -> anyhow::Result<Persist> {
    let Recovered { hard_state, mut entries, .. } = log;
    for entry in entries.iter_mut().filter(|entry| holds_command(entry)) {
        let converted =
            convert_entry(&entry.data).with_context(|| format!("read log entry {}", entry.index))?;
        entry.data = converted.into();
    }
    Ok(Persist { number: 0, snapshot: None, entries, hard_state })
}

pub(super) fn copy_rows(state: &MetaState, mut store: IncomingStore) -> anyhow::Result<()> {
    let view = state.store().view();
    let converter = RowConverter::new(&*view);
    let mut copy = |key: &[u8], value: &[u8]| -> anyhow::Result<()> {
        Ok(store.write(vec![(Bytes::copy_from_slice(key), converter.convert(key, value)?)])?)
    };
    let mut copied = Ok(());
    view.scan(b"", &mut |key, value| {
        copied = copy(key, value);
        copied.is_ok()
    });
    copied?;
    store.finish(state.base())?;
    Ok(())
}
