//! Bounds the events of requests that come in bulk, so that they cannot displace the rest of the event log. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc;

/// The period in which requests are counted.
pub(super) const WINDOW: Duration = Duration::from_secs(60);
/// For administrators and for clients: the most distinct senders, and the requests of each recorded per window.
const ADMINS: (usize, u64) = (64, 10);
const CLIENTS: (usize, u64) = (8, 3);

/// The requests of one kind and sender in the current window.
#[derive(Debug)]
struct Window {
    began: Duration,
    /// The requests that got an event of their own.
    recorded: u64,
    /// The others, which appear only in the window's summary.
    counted: u64,
}

/// The open windows, by whether the sender is an administrator, by request and by actor.
#[derive(Debug, Default)]
pub(in crate::service) struct Bursts(BTreeMap<(bool, u16, String), Window>);

impl Bursts {
    /// Whether a request gets an event of its own. Otherwise it is counted.
    pub(in crate::service) fn admit(&mut self, now: Duration, role: Role, kind: u16, actor: &str) -> bool {
        let is_admin = role == Role::Admin;
        let (senders_max, mut recorded_max) = if is_admin { ADMINS } else { CLIENTS };
        let mut key = (is_admin, kind, actor.to_owned());
        // Senders beyond the limit share one window, in which requests are only counted.
        let senders = || self.0.keys().filter(|(of_admin, ..)| *of_admin == is_admin).count();
        if !self.0.contains_key(&key) && senders() >= senders_max {
            key = (is_admin, kind, format!("{role} (several)"));
            recorded_max = 0;
        }
        let window = self.0.entry(key).or_insert(Window { began: now, recorded: 0, counted: 0 });
        let is_recorded = window.recorded < recorded_max;
        if is_recorded {
            window.recorded += 1;
        } else {
            window.counted += 1;
        }
        is_recorded
    }

    /// Ends the windows that are over, and returns a summary of each that has counted requests.
    pub(in crate::service) fn close(&mut self, now: Duration) -> Vec<pb::AdminAction> {
        let over = self.0.extract_if(.., |_, window| now >= window.began + WINDOW);
        let summary = |((_, kind, actor), Window { counted, .. })| {
            let message =
                format!("{counted} more requests of type {} arrived within a minute", rpc::name(kind));
            (counted > 0).then(|| pb::AdminAction { subject: "requests".into(), message, actor })
        };
        over.filter_map(summary).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_client_names_yield_few_events_and_leave_room_for_administrators() {
        let mut bursts = Bursts::default();
        let admit =
            |number: &u32| bursts.admit(Duration::ZERO, Role::Client, 0x0523, &(number / 10).to_string());
        assert_eq!((0..1000).filter(admit).count(), 8 * 3);
        assert!(bursts.admit(Duration::ZERO, Role::Admin, 0x0523, "admin"));
        assert_eq!(bursts.close(WINDOW / 2), []);
        let counted =
            |action: &pb::AdminAction| action.message.split(' ').next().unwrap().parse::<u64>().unwrap();
        let summaries = bursts.close(WINDOW);
        assert_eq!((summaries.len(), summaries.iter().map(counted).sum()), (9, 1000 - 8 * 3));
        assert!(bursts.admit(WINDOW, Role::Client, 0x0523, "99"));
    }
}
