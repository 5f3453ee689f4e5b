//! Holds a view's calls to the client's rate limits (docs/design/rate-limits.md).

use std::io;

use mooseng_protocol::rate_limit::Resource;
use mooseng_types::ExportId;

use super::FileSystem;
use crate::runtime::throttle::{AfterWait, Payer};

impl FileSystem {
    /// Returns a view whose calls also count towards the rate limit of an export.
    #[doc(hidden)]
    #[must_use]
    pub fn paced_for(&self, export: ExportId) -> Self {
        // The whole file system, which a gateway treats as an export, has no id.
        let payer = if export == ExportId::NEW { Payer::Client } else { Payer::Export(export) };
        Self { payer, ..self.clone() }
    }

    /// Returns a view whose calls count towards no rate limit.
    #[doc(hidden)]
    #[must_use]
    pub fn unpaced(&self) -> Self {
        Self { payer: Payer::Exempt, ..self.clone() }
    }

    /// Returns the bytes per second to which this view's reads are limited.
    #[doc(hidden)]
    #[must_use]
    pub fn read_rate(&self) -> Option<f64> {
        self.payer.run(|| self.connection.throttle().rate(Resource::Read))
    }

    /// Waits until a limit allows a call. The caller must not have begun it.
    pub(super) fn pace(&self, resource: Resource, cost: u64) -> io::Result<()> {
        Ok(self
            .connection
            .throttle()
            .wait(resource, cost, || self.connection.check_open().map(|()| AfterWait::Wait))?)
    }
}
