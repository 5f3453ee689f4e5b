//! Sets and removes rate limits.

use mooseng_types::FsError;

use crate::codec::v1::row::rate_limit::encode;
use crate::key;
use crate::rate_limit::{RATE_LIMITS_MAX, RateChange, RateLimits, Rates, Subject};
use crate::reply::Reply;
use crate::tables::{AccessPolicy, Tables};

impl AccessPolicy<'_> {
    /// Returns the rate limits. They change only together with [`MetaState::policy_version`].
    #[doc(hidden)]
    #[must_use]
    pub fn rate_limits(self) -> RateLimits {
        let mut limits: RateLimits = self.tables.row(key::RATE_LIMITS).unwrap_or_default();
        // The row may still have the limits of exports that were removed.
        limits.retain(|subject, _| self.has_subject(subject));
        limits
    }

    fn has_subject(self, subject: &Subject) -> bool {
        match subject {
            Subject::Client(_) => true,
            Subject::Export(id) => self.tables.exports.contains_key(id),
        }
    }
}

pub(crate) fn set(tables: &mut Tables, change: &RateChange) -> Result<Reply, FsError> {
    if !tables.access().has_subject(&change.subject) {
        return Err(FsError::NotFound);
    }
    let mut limits = tables.access().rate_limits();
    let rates = change.applied_to(&limits);
    if rates == Rates::default() {
        limits.remove(&change.subject);
    } else {
        limits.insert(change.subject.clone(), rates);
    }
    if limits.len() > RATE_LIMITS_MAX {
        return Err(FsError::NoSpace);
    }
    if limits.is_empty() {
        tables.rows.delete(key::RATE_LIMITS);
    } else {
        tables.rows.put(key::RATE_LIMITS, encode(&limits));
    }
    // The leaders keep the decoded row until this version changes.
    tables.access_mut().raise_policy_version();
    Ok(Reply::Done)
}
