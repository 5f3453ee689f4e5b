//! Describes the masters that cannot serve.

use super::Finding;
use crate::schema::{ChunkHealthReply, UnfitMaster};

const DAY_S: u64 = 86_400;

pub(super) fn findings(totals: &ChunkHealthReply) -> Vec<Finding> {
    totals.unfit_masters.iter().map(finding).collect()
}

fn finding(master: &UnfitMaster) -> Finding {
    let mut causes = Vec::new();
    let mut remedies = Vec::new();
    if master.unreached_clients > 0 {
        causes.push(format!(
            "{} of the clients reach other masters but not this one",
            master.unreached_clients
        ));
    }
    // This counts the chunkservers that reach the best-connected master. It is 0 unless they are far more.
    if master.chunkservers_elsewhere > 0 {
        causes.push(format!(
            "only {} of {} chunkservers reach it",
            master.chunkservers, master.chunkservers_elsewhere
        ));
    }
    if !causes.is_empty() {
        remedies.push("Open its port to all clients and chunkservers, and check the routes to it.");
    }
    if master.loses_entries {
        causes.push("its heartbeats arrive but its log entries do not".into());
    }
    // This remedy is offered for each of the three causes above.
    if !causes.is_empty() {
        remedies.push("Give its interface and its switch port the same MTU.");
    }
    if master.clock_error_s > 0 {
        let error = match master.clock_error_s.saturating_add(DAY_S / 2) / DAY_S {
            0 | 1 => format!("{}s", master.clock_error_s),
            days => format!("{days} days"),
        };
        causes.push(format!("its clock is wrong by {error}, which is too much to verify certificates"));
        remedies.push("Correct its clock, and run NTP on it.");
    }
    let message = format!("{} at {} cannot serve: {}", master.name, master.address, causes.join("; "));
    let mut finding = Finding::warning("MASTER_CANNOT_SERVE", message);
    // A later release may report a cause that is unknown here. The finding then keeps the condition's general remedy.
    if !remedies.is_empty() {
        finding.action = remedies.join(" ");
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_matches_the_cause() {
        let master = UnfitMaster { name: "m1".into(), address: "a:1".into(), ..Default::default() };
        let firewalled = finding(&UnfitMaster { chunkservers_elsewhere: 4, ..master.clone() });
        assert_eq!(firewalled.message, "m1 at a:1 cannot serve: only 0 of 4 chunkservers reach it");
        assert!(firewalled.action.contains("port") && !firewalled.action.contains("clock"));
        let skewed = finding(&UnfitMaster { clock_error_s: 200 * DAY_S, ..master });
        assert!(skewed.message.contains("wrong by 200 days"));
        assert_eq!(skewed.action, "Correct its clock, and run NTP on it.");
    }
}
