//! Asks all masters for their status at once, so that a frozen one does not hold up the others.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use crate::error::{Error, Result, with_causes};
use crate::masters::{MASTERS_MAX, Masters, add_address};

/// The reply timeout, short so that a stalled master is shown as unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a quick survey waits for a master: five round trips between the most distant regions.
const QUICK_TIMEOUT: Duration = Duration::from_millis(1500);

type Answer = (String, Result<pb::ClusterStatusReply, CallError>);

/// How long a survey waits for silent masters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Patience {
    /// Until every call has ended.
    Full,
    /// Briefly, and not at all for masters that the leader cannot reach either.
    Quick,
}

impl Masters {
    /// Returns the status by address, of these masters and of those that they name. There is at least one.
    pub fn survey(&self, patience: Patience) -> Result<Vec<(String, pb::ClusterStatusReply)>> {
        let mut addresses = self.addresses.clone();
        let (sender, answers) = sync_channel(addresses.len().max(MASTERS_MAX));
        let mut replies = Vec::new();
        let mut errors = Vec::new();
        let mut pending = Vec::new();
        // `addresses` grows as replies name further masters. This many of them have been asked.
        let mut asked = 0;
        let mut asked_at = Instant::now();
        loop {
            for address in &addresses[asked..] {
                ask(self, address, sender.clone())?;
                pending.push(address.clone());
                asked_at = Instant::now();
            }
            asked = addresses.len();
            let limit = match patience {
                _ if pending.is_empty() => break,
                Patience::Quick if leader_has_written_off(&replies, &pending) => Duration::ZERO,
                Patience::Quick if !replies.is_empty() => QUICK_TIMEOUT.saturating_sub(asked_at.elapsed()),
                Patience::Quick | Patience::Full => Duration::MAX,
            };
            let (address, answer) = match answers.recv_timeout(limit) {
                Ok(answer) => answer,
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            };
            pending.retain(|other| *other != address);
            match answer {
                Ok(reply) => {
                    for member in &reply.masters {
                        add_address(&mut addresses, &member.address);
                    }
                    replies.push((address, reply));
                }
                Err(error) => {
                    // A master that does not host the cell names one that does.
                    if let CallError::NotLeader { leader: Some(host) } = &error {
                        add_address(&mut addresses, host);
                    }
                    errors.push(error);
                }
            }
        }
        if replies.is_empty() {
            return Err(explain(self, &errors));
        }
        replies.sort_by_key(|(from, _)| addresses.iter().position(|address| address == from));
        Ok(replies)
    }
}

/// Returns the error of a survey without any reply.
fn explain(masters: &Masters, errors: &[CallError]) -> Error {
    let all = masters.addresses.join(", ");
    // A refusal shows that the master is running.
    if let Some(CallError::Rejected { message } | CallError::Denied { message, .. }) =
        errors.iter().find(|error| matches!(error, CallError::Rejected { .. } | CallError::Denied { .. }))
    {
        return Error::Rejected(format!("the masters at {all} rejected the request: {message}"));
    }
    let why = errors.iter().map(|error| with_causes(error)).collect::<Vec<_>>().join("; ");
    Error::NoLeader(match masters.cell() {
        CellId::ROOT => format!("no master is reachable at {all} ({why}): check that the cluster is running"),
        _ => format!("no master of {} is reachable ({why}): start its voters", masters.cell_name()),
    })
}

/// Calls one master on a thread that ends with the call's timeouts, even if the survey has ended before.
fn ask(masters: &Masters, address: &str, answers: SyncSender<Answer>) -> std::io::Result<()> {
    let masters = masters.clone();
    let address = address.to_owned();
    let call = move || {
        let answer = masters.call(&address, &pb::ClusterStatusRequest {}, REPLY_TIMEOUT);
        drop(answers.send((address, answer)));
    };
    thread::Builder::new().name("survey".into()).spawn(call).map(drop)
}

/// Whether a leader has replied, and reaches none of the `pending` masters.
fn leader_has_written_off(replies: &[(String, pb::ClusterStatusReply)], pending: &[String]) -> bool {
    replies.iter().any(|(from, reply)| {
        let is_awaited =
            |master: &pb::MasterStatus| master.role != "unreachable" && pending.contains(&master.address);
        reply.masters.iter().any(|master| master.address == *from && master.role == "leader")
            && !reply.masters.iter().any(is_awaited)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_writes_a_master_off() {
        let master = |(address, role): (&str, &str)| pb::MasterStatus {
            address: address.into(),
            role: role.into(),
            ..Default::default()
        };
        let masters = [("a", "leader"), ("b", "follower"), ("c", "unreachable")].map(master).to_vec();
        let from = |address: &str| {
            [(address.to_owned(), pb::ClusterStatusReply { masters: masters.clone(), ..Default::default() })]
        };
        assert!(leader_has_written_off(&from("a"), &["c".into()]));
        assert!(!leader_has_written_off(&from("a"), &["b".into(), "c".into()]));
        assert!(!leader_has_written_off(&from("b"), &["c".into()]));
    }
}
