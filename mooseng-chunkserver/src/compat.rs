//! Deprecated names from earlier releases.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;

use crate::{
    ChunkEngine, ChunkServer, Completion, Fetch, HeartbeatState, MasterMessage, Now, Reporter, Request,
};

#[deprecated(note = "use `MasterMessage`")]
#[doc(hidden)]
pub type Say = MasterMessage;
#[deprecated(note = "use `HeartbeatState`")]
#[doc(hidden)]
pub type Talk = HeartbeatState;
#[deprecated(note = "use `Reporter`")]
#[doc(hidden)]
pub type Teller = Reporter;

impl ChunkEngine {
    #[deprecated(note = "use `execute_command`")]
    #[doc(hidden)]
    pub fn obey(&self, now: Now, kind: u16, body: &Bytes) -> Option<Fetch> {
        self.execute_command(now, kind, body)
    }

    #[deprecated(note = "use `reporter`")]
    #[doc(hidden)]
    #[must_use]
    pub fn teller(&self) -> &Reporter {
        self.reporter()
    }

    #[deprecated(note = "use `run_housekeeping`")]
    #[doc(hidden)]
    pub fn keep_house(&self, now: Now, idle: Duration) {
        self.run_housekeeping(now, idle);
    }
}

impl ChunkServer {
    #[deprecated(note = "use `rpc_metrics`")]
    #[doc(hidden)]
    #[must_use]
    pub fn door(&self) -> &RpcMetrics {
        self.rpc_metrics()
    }
}

impl Completion {
    #[deprecated(note = "use `finish_local`")]
    #[doc(hidden)]
    pub fn here(&mut self, result: Result<(), CallError>) -> Option<Result<(), CallError>> {
        self.finish_local(result)
    }

    #[deprecated(note = "use `finish_downstream`")]
    #[doc(hidden)]
    pub fn behind(&mut self, result: Result<(), CallError>) -> Option<Result<(), CallError>> {
        self.finish_downstream(result)
    }
}

impl Request {
    #[deprecated(note = "use `downstream_count`")]
    #[doc(hidden)]
    #[must_use]
    pub fn behind(&self) -> usize {
        self.downstream_count()
    }
}

impl HeartbeatState {
    #[deprecated(note = "use `on_register_reply`")]
    #[doc(hidden)]
    pub fn registered(
        &mut self,
        reporter: &Reporter,
        reply: Result<pb::RegisterServerReply, CallError>,
    ) -> Result<(), CallError> {
        self.on_register_reply(reporter, reply)
    }

    #[deprecated(note = "use `on_heartbeat_reply`")]
    #[doc(hidden)]
    pub fn beaten(&mut self, reporter: &Reporter, reply: &pb::HeartbeatReply) {
        self.on_heartbeat_reply(reporter, reply);
    }

    #[deprecated(note = "use `on_report_result`")]
    #[doc(hidden)]
    pub fn reported(&mut self, arrived: bool) {
        self.on_report_result(arrived);
    }

    #[deprecated(note = "use `start_round`")]
    #[doc(hidden)]
    pub fn woken(&mut self) {
        self.start_round();
    }
}

// The locks of `parking_lot` lack these traits, which the released types have.
impl UnwindSafe for HeartbeatState {}
impl RefUnwindSafe for HeartbeatState {}

#[cfg(test)]
#[expect(deprecated, reason = "tests the released names")]
mod tests {
    use crate::{Completion, Say, Talk, Teller};

    #[test]
    fn deprecated_names_forward() {
        let _: fn(&mut Talk, &Teller) -> Say = Talk::next;
        Talk::default().woken();
        let mut completion = Completion::new(true);
        assert!(completion.here(Ok(())).is_none());
        assert!(matches!(completion.behind(Ok(())), Some(Ok(()))));
    }
}
