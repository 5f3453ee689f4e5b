//! Holds a program that calls [`Client`] directly to its rate limits.

use mooseng_protocol::rate_limit::Resource;

use crate::Result;
use crate::library::operations::Client;
use crate::runtime::throttle::AfterWait;

impl Client {
    /// Waits for a rate limit, unless the client has a front end. That has waited already, and may hold locks by now.
    pub(super) fn pace(&self, resource: Resource, cost: u64) -> Result<()> {
        let throttle = self.masters.throttle();
        if throttle.has_front_end() {
            return Ok(());
        }
        throttle.wait(resource, cost, || self.masters.check_wait().map(|()| AfterWait::Wait))
    }

    /// Corrects what `pace` has charged for a read.
    pub(super) fn settle_read(&self, charged: u64, read: u64) {
        let throttle = self.masters.throttle();
        if !throttle.has_front_end() {
            throttle.refund(Resource::Read, charged.saturating_sub(read));
            throttle.charge(Resource::Read, read.saturating_sub(charged));
        }
    }

    /// Like [`Client::call`], within the limit on requests.
    pub(super) fn request<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<T> {
        self.call(|| {
            self.pace(Resource::Requests, 0)?;
            call()
        })
    }
}
