//! Decides whether a request is sent again after the masters have reported that its session has expired.

use mooseng_types::FsError;

use super::Kind;
use crate::Result;

/// Maximum number of session expiries during one operation, so that masters that reject every session are not retried
/// forever.
const RENEWALS_MAX: u32 = 4;

fn is_expired<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.is(FsError::SessionExpired))
}

/// A request under one session, which is reclaimed if it has lapsed. The request keeps its number, so it still runs
/// exactly once.
#[derive(Debug, Default)]
pub struct WithinSession {
    renewals: u32,
    is_in_doubt: bool,
}

impl WithinSession {
    /// Records the result of a series of attempts. Unless the session needs a renewal, that result is final.
    pub fn needs_renewal<T>(&mut self, result: &Result<T>, is_in_doubt: bool) -> bool {
        self.is_in_doubt |= is_in_doubt;
        is_expired(result)
    }

    /// Records a renewal, which has reclaimed the session or replaced it. Returns whether to send the request again.
    pub fn renewed(&mut self, is_reclaimed: bool) -> bool {
        self.renewals += 1;
        is_reclaimed && self.renewals < RENEWALS_MAX
    }

    /// Whether a master may have executed any attempt.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }
}

/// A request that is repeated under later sessions if its kind permits.
#[derive(Debug)]
pub struct AcrossSessions {
    kind: Kind,
    what: &'static str,
    expiries: u32,
}

impl AcrossSessions {
    /// `what` names the request in errors.
    pub fn new(kind: Kind, what: &'static str) -> Self {
        Self { kind, what, expiries: 0 }
    }

    /// Takes the result under one session. Returns the final one, or `None` if the request is sent again.
    pub fn conclude<T>(&mut self, result: Result<T>, is_in_doubt: bool) -> Option<Result<T>> {
        if !is_expired(&result) {
            return Some(result);
        }
        if let Some(error) = self.kind.expired(self.what, is_in_doubt) {
            return Some(Err(error));
        }
        self.expiries += 1;
        (self.expiries >= RENEWALS_MAX).then_some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expired() -> Result<()> {
        Err(FsError::SessionExpired.into())
    }

    #[test]
    fn doubt_outlasts_a_reclaim() {
        let mut call = WithinSession::default();
        assert!(call.needs_renewal(&expired(), true) && call.renewed(true));
        assert!(call.needs_renewal(&expired(), false) && !call.renewed(false));
        assert!(call.is_in_doubt());
    }

    #[test]
    fn renewals_are_limited() {
        let mut call = WithinSession::default();
        let mut query = AcrossSessions::new(Kind::Query, "query");
        for renewal in 1..=RENEWALS_MAX {
            assert_eq!(call.renewed(true), renewal < RENEWALS_MAX);
            assert_eq!(query.conclude(expired(), true).is_none(), renewal < RENEWALS_MAX);
        }
    }
}
