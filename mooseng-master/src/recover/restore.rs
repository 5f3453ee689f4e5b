//! Builds a master's data directory from an archive. The result is that of a forced recovery of every cell, with this
//! master as the only member.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use mooseng_env::{Disk as _, FsDisk, SystemEntropy};
use mooseng_meta::{Member, Membership, MetaState};
use mooseng_protocol::tls::Authority;
use mooseng_types::CellId;

use super::{flush, with_directory};
use crate::backup::archive::Archive;
use crate::config::Config;
use crate::daemon::claim;
use crate::data_dir::{OUT_OF_SERVICE, open_undamaged, replace};
use crate::group::first_term;
use crate::store::{FjallStore, IncomingStore, StorePlace};

/// The directory, within the data directory, in which the new state is prepared.
const STAGED: &str = "restoring";
/// The file that has the backup's id until [`finish_restore`].
const UNFINISHED: &str = "restore-unfinished";
/// The limit on epochs. An epoch's first Raft term is derived from it, and would overflow beyond this.
const EPOCH_MAX: u64 = 1 << 30;

/// Replaces the state of the stopped master of `config`. Each cell's epoch rises above the archive's and `epoch_seen`.
/// After a failure the earlier state is unchanged; otherwise the result says where it went. `epoch_seen` is the highest
/// epoch that a chunkserver reports.
pub fn restore(
    config: &Config,
    mut archive: Archive<impl Read>,
    epoch_seen: u64,
) -> anyhow::Result<Option<PathBuf>> {
    ensure!(archive.header().cluster_id == config.cluster.bytes()[..], "the backup is of another cluster");
    ensure!(epoch_seen < EPOCH_MAX, "a chunkserver reports the impossible epoch {epoch_seen}: stop it");
    let _lock = claim(&config.data)?;
    let staged = Config { data: config.data.join(STAGED), ..config.clone() };
    // An interrupted restore may have left this directory. If it cannot be removed, `stage` fails to create it.
    drop(std::fs::remove_dir_all(&staged.data));
    if let Err(error) = stage(&staged, &mut archive, epoch_seen) {
        drop(std::fs::remove_dir_all(&staged.data));
        return Err(error.context(format!("unpack the backup in {}", config.data.display())));
    }
    replace(&config.data, &staged.data, &config.identity_file())
        .with_context(|| format!("replace the state in {}", config.data.display()))
}

/// Returns the id of the backup that [`restore`] has put in place, unless [`finish_restore`] has followed.
#[must_use]
pub fn unfinished_restore(config: &Config) -> Option<String> {
    let id = std::fs::read_to_string(config.data.join(UNFINISHED)).ok()?;
    // With this marker, the replacement was interrupted, so the backup is not in place.
    if config.data.join(OUT_OF_SERVICE).exists() { None } else { Some(id) }
}

/// Records that the caller has completed its own steps after [`restore`].
pub fn finish_restore(config: &Config) -> anyhow::Result<()> {
    let path = config.data.join(UNFINISHED);
    std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
}

/// Unseals the CA of the stopped master of `config`.
pub fn authority(config: &Config) -> anyhow::Result<Authority> {
    with_directory(config, |config, opened| {
        let stored =
            opened.root.0.access().security().authorities.first().context("the cluster has no CA")?;
        Ok(Authority::unseal(&stored.sealed_key, config.secret.bytes())?)
    })
}

/// Builds a complete data directory from the archive. `config.data` is the staging directory.
fn stage(config: &Config, archive: &mut Archive<impl Read>, epoch_seen: u64) -> anyhow::Result<()> {
    std::fs::create_dir(&config.data)?;
    let id = open_undamaged(config, &SystemEntropy)?.id;
    let own = config.peers.iter().find(|peer| peer.id == id.number());
    let address = own.map_or(&config.listen, |peer| &peer.address).clone();
    let member = Member { id, name: config.name.clone(), address, voter: true, wants_vote: true };
    // Each iteration unpacks one cell.
    while let Some(mut page) = archive.next_page()? {
        let place = StorePlace::new(&config.data).of(page.cell);
        std::fs::create_dir_all(place.dir())?;
        let dir = place.fresh()?;
        let mut store = IncomingStore::begin(&dir)?;
        while !page.is_last {
            store.write(page.rows)?;
            page = archive.next_page()?.context("a cell is incomplete")?;
        }
        store.write(page.rows)?;
        begin_epoch(store.finish((0, 0))?, page.cell, &member, epoch_seen)?;
        place.switch(&dir)?;
    }
    FsDisk.write_whole(&config.data.join(UNFINISHED), archive.header().id.as_bytes())?;
    FsDisk.sync_dir(&config.data)?;
    // This checks the stores as a start does, and lets the log continue them.
    open_undamaged(config, &SystemEntropy).map(drop)
}

fn begin_epoch(store: FjallStore, cell: CellId, member: &Member, epoch_seen: u64) -> anyhow::Result<()> {
    let mut state = MetaState::open(Arc::new(store), cell).with_context(|| format!("read {cell}"))?;
    let epoch = state.membership().epoch.max(epoch_seen) + 1;
    let group = Membership { epoch, members: vec![member.clone()] };
    state.restore_backup(first_term(epoch), group);
    flush(&mut state)
}
