//! Finds repair work that cannot proceed, data that depends on one host, and chunkservers that were refused as clones.

use super::Finding;
use crate::schema::{ChunkHealthReply, RefusedClone, RepairObstacle, StuckChunks};

pub(super) fn findings(totals: &ChunkHealthReply) -> Vec<Finding> {
    // While the leader counts, it does not know all servers that could help.
    let stuck_repairs = if totals.provisional { &[][..] } else { &totals.stuck };
    stuck_repairs
        .iter()
        .map(stuck)
        .chain(on_one_host(totals))
        .chain(totals.clones.iter().map(clone))
        .collect()
}

fn on_one_host(totals: &ChunkHealthReply) -> Option<Finding> {
    if totals.provisional || totals.on_one_host == 0 {
        return None;
    }
    let message = format!("{} chunks would be unreadable after the failure of one host", totals.on_one_host);
    Some(Finding {
        command: format!("mooseng chunk show {:#x}", totals.first_on_one_host),
        ..Finding::warning("DATA_ON_ONE_HOST", message)
    })
}

fn stuck(stuck: &StuckChunks) -> Finding {
    let (why, action) = match RepairObstacle::try_from(stuck.obstacle) {
        Ok(RepairObstacle::NoServer) => (
            "no further running server suits their storage class",
            "Start or add a server that the class allows, end its drain or maintenance, or change the class.",
        ),
        Ok(RepairObstacle::NoSpace) => (
            "the servers that could take a copy are full, or have no working disk",
            "Wait if balancing is freeing space. Otherwise delete files, replace failed disks, or add disks or servers.",
        ),
        Ok(RepairObstacle::HungDisk) => (
            "a disk of one of their servers hangs",
            "Repair or remove the disk that `mooseng disk list` names.",
        ),
        Ok(RepairObstacle::FailingTransfers) => (
            "their transfers between chunkservers keep failing",
            "Check that the chunkservers can reach each other. The leader's log names the servers and the error.",
        ),
        Err(_) => ("of a cause that this release does not know", "Run the masters' release of this command."),
    };
    let StuckChunks { chunks, first_chunk, .. } = stuck;
    let message = format!("{chunks} chunks cannot be repaired or moved, because {why}");
    Finding {
        action: action.into(),
        command: format!("mooseng chunk show {first_chunk:#x}"),
        ..Finding::warning("REPAIR_STUCK", message)
    }
}

fn clone(RefusedClone { address, original_name, original_address }: &RefusedClone) -> Finding {
    let message = format!(
        "the chunkserver at {address} was refused: it is a clone of {original_name}, which runs at {original_address}"
    );
    Finding::warning("SERVER_CLONED", message)
}
