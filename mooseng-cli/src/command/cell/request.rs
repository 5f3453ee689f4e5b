//! The steps around a request that creates or removes a cell: choosing its masters, and waiting for the result.

use std::time::Duration;

use anyhow::Context as _;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;

use crate::admin::{self, Masters};
use crate::output::Progress;

/// How long the masters get to complete a change.
const TIMEOUT: Duration = Duration::from_secs(70);
const POLL_EVERY: Duration = Duration::from_millis(100);

pub(crate) fn master_numbers(masters: &Masters, words: &[String]) -> anyhow::Result<Vec<u64>> {
    if words.is_empty() {
        return Ok(Vec::new());
    }
    let status = admin::cluster_status(masters)?;
    let number = |word: &String| {
        let master = status.find(&status.master_word(word.trim())?);
        Ok(master.with_context(|| format!("no master is called {word:?}: see `mooseng cluster status`"))?.id)
    };
    words.iter().map(number).collect()
}

/// Waits until a cell has left a phase, or for [`TIMEOUT`]. Returns the cell, or `None` if it is gone.
pub(crate) fn wait_while(
    masters: &Masters,
    cell: u32,
    phase: pb::CellPhase,
) -> anyhow::Result<Option<pb::CellInfo>> {
    let clock = SystemClock::default();
    let _progress = Progress::new("waiting for the cell's masters", "");
    loop {
        let map = admin::call_leader(masters, &pb::ListCellsRequest { current: true })?;
        let info = map.cells.into_iter().find(|info| info.cell == cell);
        if info.as_ref().is_none_or(|info| info.phase() != phase) || clock.monotonic() >= TIMEOUT {
            return Ok(info);
        }
        clock.sleep(POLL_EVERY);
    }
}
