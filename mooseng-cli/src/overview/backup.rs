//! The part of an overview that says how old the last metadata backup is.

use std::time::Duration;

use mooseng_types::TimeNs;
use serde::Serialize;

use crate::admin::ClusterStatus;
use crate::output;

/// The backups on the chunkservers.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Backup {
    /// The age of the newest, if there is one.
    age_s: Option<u64>,
    created_ns: Option<i64>,
    copies: u32,
    /// `scheduled`, `running`, `failing`, `suspended` or `off`.
    state: &'static str,
    interval_s: u64,
    /// Set if the backups need attention.
    problem: Option<String>,
}

impl Backup {
    /// Returns `None` if the leader does not know, or does not say.
    pub(crate) fn of(status: &ClusterStatus) -> Option<Self> {
        let summary = status.reply.backup.as_ref()?;
        let now = TimeNs::from_raw(status.reply.wall_ns?);
        let state = if summary.suspended {
            "suspended"
        } else if summary.running {
            "running"
        } else if summary.interval_s == 0 {
            "off"
        } else if !summary.problem.is_empty() {
            "failing"
        } else {
            "scheduled"
        };
        let age_s = summary.newest_ns.map(|ns| now.seconds_since(TimeNs::from_raw(ns)));
        let problem = Some(summary.problem.clone()).filter(|problem| !problem.is_empty());
        Some(Self {
            age_s,
            created_ns: summary.newest_ns,
            copies: summary.copies,
            state,
            interval_s: summary.interval_s,
            problem,
        })
    }

    pub(crate) fn describe(&self) -> String {
        let copies = if self.copies == 1 { "1 copy".into() } else { format!("{} copies", self.copies) };
        let age = |age_s| format!("{} old, {copies}", output::duration(Duration::from_secs(age_s)));
        let state = match self.state {
            "scheduled" => {
                &format!("every {}", mooseng_types::time::show(Duration::from_secs(self.interval_s)))
            }
            "suspended" => "suspended until the restore is confirmed",
            "off" => "the schedule is off",
            other => other,
        };
        format!("{}; {state}", self.age_s.map_or_else(|| "none yet".into(), age))
    }
}
