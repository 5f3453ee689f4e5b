//! Fetches the cell map, also while the root cell has no leader. The map lists the cells of the cluster, and every
//! master has a copy of it.

use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, FormatVersion};

use crate::error::{Error, Result};
use crate::masters::Masters;
use crate::survey::Patience;

/// The reply timeout for the map, which a master has in memory.
const MAP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the other masters are waited for once one that does not lead has replied.
const LEADER_PATIENCE: Duration = Duration::from_millis(1500);

/// Returns the map from the root cell's leader, or without one the newest of the masters that reply.
pub(crate) fn fetch(masters: &Masters) -> Result<pb::CellMap> {
    let masters = masters.with_cell(CellId::ROOT);
    let (sender, answers) = sync_channel(masters.addresses.len());
    for address in masters.addresses.clone() {
        let masters = masters.clone();
        let sender = sender.clone();
        let ask = move || drop(sender.send(ask_for_map(&masters, &address)));
        thread::Builder::new().name("cell-map".into()).spawn(ask)?;
    }
    drop(sender);
    let mut newest = None::<pb::CellMap>;
    let mut first_reply = None::<Instant>;
    // The wait has no limit until the first map arrives. It also ends when all calls have ended.
    while let Ok(answer) = answers
        .recv_timeout(first_reply.map_or(Duration::MAX, |at| LEADER_PATIENCE.saturating_sub(at.elapsed())))
    {
        match answer {
            // The flag says whether the map comes from the leader.
            Ok((map, true)) => return Ok(map),
            Ok((map, false)) => {
                first_reply.get_or_insert_with(Instant::now);
                newest = newest
                    .into_iter()
                    .chain([map])
                    .max_by_key(|map| (map.epoch, map.index, leading_cells(map)));
            }
            // Another master may still reply. If none does, the call to the leader below returns the error.
            Err(_) => {}
        }
    }
    if let Some(map) = newest {
        return Ok(map);
    }
    // The masters may be starting, or of a release without cells.
    match masters.call_leader(&pb::ListCellsRequest { current: true }) {
        Err(Error::Rejected(_) | Error::Call(_)) if predate_cells(&masters) => Ok(pb::CellMap::default()),
        result => result,
    }
}

fn predate_cells(masters: &Masters) -> bool {
    let since = u32::from(FormatVersion::CELLS.raw());
    masters
        .survey(Patience::Quick)
        .is_ok_and(|replies| replies.iter().all(|(_, status)| status.level < since))
}

fn leading_cells(map: &pb::CellMap) -> usize {
    map.cells.iter().filter_map(leading_report).count()
}

/// Returns a map, and whether it comes from the root cell's leader: the master at `address`, or one that it names.
fn ask_for_map(masters: &Masters, address: &str) -> Result<(pb::CellMap, bool), CallError> {
    // With `current`, only the leader replies with a map. Without it, any master returns its own copy.
    let ask = |address, current| masters.call(address, &pb::ListCellsRequest { current }, MAP_TIMEOUT);
    let leader = match ask(address, true) {
        Ok(map) => return Ok((map, true)),
        Err(CallError::NotLeader { leader }) => leader,
        Err(error @ CallError::Transport(_)) => return Err(error),
        Err(_) => None,
    };
    // `fetch` asks all of `masters.addresses` anyway, so only a leader outside that list is asked here.
    let unasked = leader.filter(|leader| !masters.addresses.contains(leader));
    match unasked.as_deref().map(|leader| ask(leader, true)) {
        Some(Ok(map)) => Ok((map, true)),
        _ => Ok((ask(address, false)?, false)),
    }
}
