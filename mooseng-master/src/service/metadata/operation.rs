//! The traits that declare a metadata operation. The format version and the checks for clients of exports have no
//! default, so a new operation does not compile without them.

use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersion;

use super::call::Call;
use super::changes::propose_change;
use crate::service::action::{Action, ChangeRequest};
use crate::service::decoding::session_of;
use crate::service::screen::{Screen, Screened};

/// A request that the leader answers. One that needs a log entry implements [`Change`] instead.
pub(in crate::service) trait Operation: Screened {
    /// The lowest format version at which it is served.
    const SINCE: FormatVersion;
    /// If set, a refusal below that version names this feature, instead of being `ENOTSUP`.
    const FEATURE: Option<&str> = None;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError>;
}

/// A numbered request that becomes one command.
pub(in crate::service) trait Change: Rpc {
    /// The lowest format version at which it is served. The command may need a higher one for some of its fields.
    const SINCE: FormatVersion;
    /// See [`Operation::FEATURE`].
    const FEATURE: Option<&str> = None;

    /// Its session and number.
    fn meta(&self) -> Option<pb::RequestMeta>;

    /// For a client of an export: replaces each inode number that the client may not name by one that does not exist,
    /// and withdraws the options that the export cannot grant.
    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError>;

    /// Returns its command, and the context from which the reply is built.
    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError>;
}

impl<C: Change> Operation for C {
    const SINCE: FormatVersion = <C as Change>::SINCE;
    const FEATURE: Option<&str> = <C as Change>::FEATURE;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let change = self.command(call)?;
        propose_change(call, change)
    }
}

impl<C: Change> Screened for C {
    fn session(&self) -> u64 {
        session_of(self.meta()).raw()
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        self.confine(screen)
    }
}
