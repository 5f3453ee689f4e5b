//! `mooseng limit list`.

use clap::Args;
use serde::Serialize;
use serde_json::json;

use crate::Target;
use crate::admin;
use crate::admin::rate_limits::{self, LimitState, RateLimit, RateLimits};
use crate::output::{self, or_dash};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A limit, and the clients to which it applies now.
#[derive(Debug, Serialize)]
pub(super) struct Listed {
    #[serde(flatten)]
    pub(super) limit: RateLimit,
    pub(super) clients: Vec<Covered>,
}

#[derive(Debug, Serialize)]
pub(super) struct Covered {
    name: String,
    limit_state: LimitState,
}

impl Listed {
    pub(super) fn new(limit: RateLimit, all: &RateLimits) -> Self {
        let mut clients = Vec::new();
        for client in all.clients.values() {
            if client.limits.iter().any(|applied| applied.has_subject_of(&limit)) {
                clients.push(Covered { name: client.name.clone(), limit_state: client.state });
            }
        }
        Self { limit, clients }
    }

    fn in_state(&self, state: LimitState) -> impl Iterator<Item = &Covered> {
        self.clients.iter().filter(move |client| client.limit_state == state)
    }

    pub(super) fn warn_of_old_clients(&self) {
        let mut old = self.in_state(LimitState::Ignored);
        let Some(first) = old.next() else { return };
        let others = match old.count() {
            0 => String::new(),
            count => format!(", and by {count} more"),
        };
        output::note(&format!(
            "the limit of {} is ignored by {}{others}: upgrade clients of earlier releases",
            self.limit.subject(),
            output::name(&first.name)
        ));
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.limit.subject(),
            or_dash(self.limit.read_bytes_per_s.map(output::bytes)),
            or_dash(self.limit.written_bytes_per_s.map(output::bytes)),
            or_dash(self.limit.requests_per_s.map(|rate| rate.to_string())),
            self.clients.len().to_string(),
            self.in_state(LimitState::Throttled).count().to_string(),
        ]
    }
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<()> {
    let all = rate_limits::list(&admin::masters(target)?)?;
    let listed: Vec<Listed> = all.limits.iter().map(|limit| Listed::new(limit.clone(), &all)).collect();
    if args.json {
        output::json(&json!({ "limits": listed }))?;
    } else if listed.is_empty() {
        output::line("there are no limits");
    } else {
        let rows: Vec<_> = listed.iter().map(Listed::row).collect();
        output::table(&["LIMIT OF", "READ/S", "WRITE/S", "REQUESTS/S", "CLIENTS", "THROTTLED"], &rows);
    }
    for limit in &listed {
        limit.warn_of_old_clients();
    }
    Ok(())
}
