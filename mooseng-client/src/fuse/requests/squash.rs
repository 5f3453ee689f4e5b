//! What an export's squash means for the kernel's requests (docs/design/exports.md).

use crate::fuse::Router;
use crate::fuse::serving::caller::Ids;

impl Router {
    /// Returns the ids as which a request's caller acts. If the kernel checks nothing, all callers stay squashed
    /// whatever the export becomes.
    pub(crate) fn ids(&self, request: &fuser::Request) -> Ids {
        let ids = Ids::new(crate::fuse::serving::caller::thread(request), request.uid(), request.gid());
        self.namespace.export().map_or(ids, |export| ids.squashed(&export, !self.kernel_checks))
    }
}
