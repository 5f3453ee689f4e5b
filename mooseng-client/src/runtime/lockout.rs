//! Tracks whether the masters refuse this client's credential.
//!
//! A refusal is handled like an outage, so nothing that was accepted is dropped: a master may be behind, and an
//! operator may replace the certificate. Once refusals have lasted for [`CONFIRM_AFTER`], the client is *locked out*,
//! and calls fail with `EACCES` instead of waiting. A leader's next reply ends that.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::{ClientError, Result};

/// Long enough to try every master, and for a follower to learn of a new export.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// Shared by the clients of all cells.
#[derive(Debug, Default)]
pub(crate) struct Lockout {
    /// Whether `refusals` is set. Successful requests read nothing else.
    is_refused: AtomicBool,
    refusals: Mutex<Option<Refusals>>,
}

/// The refusals since a leader last replied.
#[derive(Debug)]
struct Refusals {
    first: Duration,
    /// The reason, once they are confirmed.
    confirmed: Option<String>,
}

impl Lockout {
    /// Records that the presumed leader has refused the credential. Returns whether the lockout begins with this.
    pub(crate) fn refused(&self, now: Duration, reason: &str) -> bool {
        let mut refusals = self.refusals.lock();
        let refusals = refusals.get_or_insert(Refusals { first: now, confirmed: None });
        self.is_refused.store(true, Ordering::Release);
        if now < refusals.first + CONFIRM_AFTER {
            return false;
        }
        let earlier_reason = refusals.confirmed.replace(reason.to_owned());
        earlier_reason.is_none()
    }

    /// Records that a leader has replied.
    pub(crate) fn admitted(&self) {
        if !self.is_refused() {
            return;
        }
        let mut refusals = self.refusals.lock();
        self.is_refused.store(false, Ordering::Release);
        if refusals.take().is_some_and(|refusals| refusals.confirmed.is_some()) {
            tracing::info!("the masters accept this client's credential again");
        }
    }

    /// Whether a master has refused the credential since a leader last replied.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    /// Fails if the client is locked out.
    pub(crate) fn check(&self) -> Result<()> {
        if !self.is_refused() {
            return Ok(());
        }
        let reason = self.refusals.lock().as_ref().and_then(|refusals| refusals.confirmed.clone());
        match reason {
            Some(reason) => Err(ClientError::Denied { reason }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_refusals_lock_out_and_a_leader_ends_it() {
        let lockout = Lockout::default();
        let at = Duration::from_millis;
        assert!(!lockout.refused(at(0), "stale") && !lockout.refused(at(999), "stale"));
        assert!(lockout.is_refused() && lockout.check().is_ok());
        lockout.admitted();
        assert!(!lockout.refused(at(5000), "revoked"), "the time counts from the last reply");
        assert!(lockout.refused(at(6000), "revoked") && !lockout.refused(at(7000), "revoked"));
        let error = lockout.check().unwrap_err();
        assert!(error.errno() == 13 && error.to_string().contains("revoked"), "{error}");
        lockout.admitted();
        assert!(lockout.check().is_ok() && !lockout.is_refused());
    }
}
