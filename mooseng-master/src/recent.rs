//! What the leader remembers of recent changes and requests, for S3 gateways (docs/design/s3.md) and for monitoring.
//! Pure.
//!
//! Nothing here is replicated, and old records are dropped. A reader is notified when it may have missed some.

mod growth;
mod load;
mod names;

use mooseng_meta::command::ContentCommand;
use mooseng_meta::query::history::NameCache;
use mooseng_meta::{ChangeSet, Command, Reply};

pub(crate) use self::growth::Growth;
pub(crate) use self::names::{Cursor, NameLogs};

/// The records of one cell.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    pub(crate) names: NameLogs,
    pub(crate) growth: Growth,
    pub(crate) load: load::Load,
    /// The names that listings of the history have found.
    pub(crate) found: NameCache,
}

impl Recent {
    /// Records an applied entry.
    pub(crate) fn record(&mut self, command: &Command, reply: &Reply, touched: &ChangeSet) {
        self.names.record(&touched.names);
        // `again` marks a repeated request, which got its stored reply and changed nothing.
        if let (Command::Content(ContentCommand::CommitWrite { chunks, .. }), Reply::Attr(attr)) =
            (command, reply)
            && !touched.again
        {
            self.growth.committed(attr, chunks);
        }
    }
}
