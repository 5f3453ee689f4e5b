//! The export to which a client's certificate confines it (docs/design/exports.md).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::Export;
use parking_lot::RwLock;

use super::wire::Identity;
use crate::common::interrupt;
use crate::{ClientError, Result};

const WHAT: &str = "read the export";
/// The time for connecting to one master, and again for its reply.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two rounds of attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The newest known options of the export. Its root never changes.
#[derive(Debug)]
pub(crate) struct Confinement {
    export: RwLock<Arc<Export>>,
    /// Also in `export`; every change reads it.
    is_read_only: AtomicBool,
}

impl Confinement {
    /// Asks the masters in turn, which needs no leader. Returns `None` if the client's certificate names no export.
    pub(crate) fn fetch(
        identity: &Identity,
        masters: &[String],
        clock: &dyn Clock,
        time_limit: Duration,
    ) -> Result<Option<Self>> {
        if identity.credentials.node().identity().is_none_or(|identity| identity.subject.export == 0) {
            return Ok(None);
        }
        let begun = clock.monotonic();
        let caller = identity.caller_of_masters(0, 0);
        let mut last_error = String::new();
        let ask = |address: &str| -> std::result::Result<_, CallError> {
            let (mut stream, _) = FrameStream::connect(address, &caller, ATTEMPT_TIMEOUT)?;
            stream.call(&pb::GetExportRequest {}, &[], ATTEMPT_TIMEOUT)
        };
        loop {
            // One master may refuse only because it lacks a new export, so all are asked.
            let mut refusals = 0;
            let mut is_denied = false;
            for address in masters {
                interrupt::check()?;
                match ask(address) {
                    Ok(reply) => return Ok(Some(Self::new(decode(&reply)?))),
                    // A refusal is the more useful error to report, so a transient one does not replace it.
                    Err(error) if error.is_retryable() && refusals > 0 => {}
                    Err(error) => {
                        refusals += usize::from(!error.is_retryable());
                        is_denied = matches!(error, CallError::Denied { .. });
                        last_error = error.to_string();
                    }
                }
            }
            let waited = clock.monotonic().saturating_sub(begun);
            if is_denied {
                return Err(ClientError::Denied { reason: last_error });
            }
            if refusals > 0 {
                return Err(ClientError::Rejected { what: WHAT, message: last_error });
            }
            if waited >= time_limit {
                return Err(ClientError::GaveUp {
                    what: WHAT,
                    after_ms: waited.as_millis() as u64,
                    last: last_error,
                });
            }
            clock.sleep(RETRY_PAUSE);
        }
    }

    fn new(export: Export) -> Self {
        Self { is_read_only: AtomicBool::new(export.read_only), export: RwLock::new(Arc::new(export)) }
    }

    pub(crate) fn export(&self) -> Arc<Export> {
        Arc::clone(&self.export.read())
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Acquire)
    }

    /// Adopts newer options. A master that lags behind may still send older ones.
    pub(crate) fn adopt(&self, new: Export) {
        let mut known = self.export.write();
        if new.id == known.id && new.generation > known.generation {
            tracing::info!(
                export = new.name,
                read_only = new.read_only,
                squash = new.squash.name(),
                "the export has changed"
            );
            self.is_read_only.store(new.read_only, Ordering::Release);
            *known = Arc::new(new);
        }
    }
}

/// Decodes the reply to a client that is confined.
pub(crate) fn decode(reply: &pb::GetExportReply) -> Result<Export> {
    let rejected = |message| ClientError::Rejected { what: WHAT, message };
    let export = reply.export.as_ref().ok_or_else(|| rejected("the master names no export".into()))?;
    Export::try_from(export).map_err(|error| rejected(error.to_string()))
}

#[cfg(test)]
mod tests {
    use mooseng_types::InodeId;

    use super::*;

    #[test]
    fn only_newer_options_are_adopted() {
        let export =
            |generation, read_only| Export { generation, read_only, ..Export::new("a", b"/", InodeId::ROOT) };
        let confinement = Confinement::new(export(2, false));
        confinement.adopt(export(3, true));
        confinement.adopt(export(2, false));
        assert!(confinement.is_read_only() && confinement.export().generation == 3);
    }
}
