//! Binds a data directory to a cluster and a master's number. The binding is final once the master has joined a group.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use mooseng_env::{Disk as _, Entropy, FsDisk};
use mooseng_types::{ClusterId, MasterId};

use super::{CLUSTER_ID, FORMAT_FILE, Opened, open_files};
use crate::config::Config;

/// Returns the member id of this directory. A new directory is a new incarnation of its master, since the votes and
/// acknowledgements of an earlier one are unknown.
pub(super) fn load_or_create(
    data: &Path,
    cluster: ClusterId,
    number: u16,
    entropy: &dyn Entropy,
) -> anyhow::Result<MasterId> {
    let path = data.join(CLUSTER_ID);
    match std::fs::read_to_string(&path) {
        Ok(text) => {
            let ours =
                parse(&text).filter(|(found, id)| *found == cluster && id.number() == u64::from(number));
            ours.map(|(_, id)| id).with_context(|| {
                let owner = match parse(&text) {
                    Some((found, id)) => format!("{found} master {}", id.number()),
                    None => mooseng_env::excerpt::first_line(&text),
                };
                format!(
                    "{} belongs to cluster {owner}, not to {cluster} master {number}: correct `cluster_id` and `id`, or point `data` at this master's own directory or an empty one",
                    data.display(),
                )
            })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // A random number of 31 bits, other than 0.
            let incarnation = u32::try_from(entropy.next_u64() >> 33).unwrap_or(1).max(1);
            let id = MasterId::new(number, incarnation);
            let text = format!("{cluster} master {}\n", id.raw());
            FsDisk
                .write_whole(&path, text.as_bytes())
                .with_context(|| format!("write {}", path.display()))?;
            Ok(id)
        }
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Parses the line `CLUSTER master ID`.
fn parse(text: &str) -> Option<(ClusterId, MasterId)> {
    let mut words = text.split_whitespace();
    Some((ClusterId::parse(words.next()?)?, MasterId::from_raw(words.next_back()?.parse().ok()?)))
}

/// Unbinds a directory that was first started with another `cluster_id` or `id`, if it has never held a log entry, a vote
/// or a row. Any other directory is left for [`load_or_create`] to refuse.
pub(super) fn release_if_unused(config: &Config, entropy: &dyn Entropy) -> anyhow::Result<()> {
    let data = &config.data;
    let found = std::fs::read_to_string(data.join(CLUSTER_ID)).ok();
    let Some((cluster, id)) = found.as_deref().and_then(parse) else { return Ok(()) };
    let Ok(number) = u16::try_from(id.number()) else { return Ok(()) };
    // A directory without a format file may be of release 113c388, and is not opened under another identity.
    if (cluster, number) == (config.cluster, config.number) || !data.join(FORMAT_FILE).exists() {
        return Ok(());
    }
    // The directory is opened under its old identity. If that fails, it counts as used.
    if !open_files(&Config { cluster, number, ..config.clone() }, entropy)
        .is_ok_and(|opened| is_unused(&opened))
    {
        return Ok(());
    }
    tracing::warn!(%cluster, number, "the directory was set up with another cluster_id or id, but never used; taking it over");
    // The log's header names the cluster. The identity goes last, so that an interrupted release is repeated.
    std::fs::remove_dir_all(data.join("log"))
        .and_then(|()| FsDisk.sync_dir(data))
        .and_then(|()| std::fs::remove_file(data.join(CLUSTER_ID)))
        .and_then(|()| FsDisk.sync_dir(data))
        .with_context(|| format!("reset {}", data.display()))
}

fn is_unused(opened: &Opened) -> bool {
    std::iter::once(&opened.root).chain(&opened.others).all(|(state, log)| {
        let (purged_index, _) = log.purged;
        state.applied_index() == 0 && log.entries.is_empty() && purged_index == 0 && log.hard_state.term == 0
    })
}
