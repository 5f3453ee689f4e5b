//! Converts between the times of attributes and those of the standard library.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mooseng_types::TimeNs;

pub(crate) fn system_time(time: TimeNs) -> SystemTime {
    let ns = Duration::from_nanos(time.raw().unsigned_abs());
    if time.raw() >= 0 { UNIX_EPOCH + ns } else { UNIX_EPOCH - ns }
}

/// Times beyond the span of [`TimeNs`] are clamped to its ends.
pub(crate) fn time_ns(time: SystemTime) -> TimeNs {
    TimeNs::from_raw(match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos()).map_or(i64::MIN, |ns| -ns),
    })
}
