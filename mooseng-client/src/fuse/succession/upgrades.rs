//! Requests for an upgrade. One stays unanswered until the upgrade has failed, or the kernel resends it to the successor.

use std::sync::OnceLock;

use fuser::{Errno, ReplyXattr, Request};
use parking_lot::Mutex;

use super::RESENT;
use crate::fuse::requests::control::{VALUE_MAX, is_operator};

/// The requests that may wait for the same upgrade.
const WAITING_MAX: usize = 64;

/// Asks the supervisor for an upgrade.
type Ask = Box<dyn Fn() + Send + Sync>;

#[derive(Default)]
pub(crate) struct Upgrades {
    /// How to ask for an upgrade, and the answer to the requests that the predecessor left for the kernel to resend.
    supervisor: OnceLock<(Ask, String)>,
    waiting: Mutex<Vec<ReplyXattr>>,
}

impl std::fmt::Debug for Upgrades {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upgrades").finish_non_exhaustive()
    }
}

fn answer(reply: ReplyXattr, text: &str) {
    reply.data(&text.as_bytes()[..text.len().min(VALUE_MAX)]);
}

impl Upgrades {
    pub(crate) fn connect(&self, ask: Ask, outcome: String) {
        self.supervisor.get_or_init(|| (ask, outcome));
    }

    /// Handles a read of the upgrade attribute into a buffer of `size` bytes. Size 0 only asks for the length.
    pub(crate) fn request(&self, request: &Request, size: u32, reply: ReplyXattr) {
        let Some((ask, outcome)) = self.supervisor.get() else { return reply.error(Errno::EOPNOTSUPP) };
        let mut waiting = self.waiting.lock();
        if size == 0 {
            reply.size(VALUE_MAX as u32);
        } else if (size as usize) < VALUE_MAX {
            reply.error(Errno::ERANGE);
        } else if !is_operator(request.uid()) {
            answer(reply, "only root and the user who mounted may upgrade a mount");
        } else if request.request_id().0 & RESENT != 0 {
            answer(reply, outcome);
        } else if waiting.len() >= WAITING_MAX {
            answer(reply, "an upgrade is in progress");
        } else {
            waiting.push(reply);
            ask();
        }
    }

    /// Answers the waiting requests with the reason why there is no upgrade.
    pub(crate) fn refuse(&self, reason: &str) {
        for reply in self.waiting.lock().drain(..) {
            answer(reply, reason);
        }
    }
}
