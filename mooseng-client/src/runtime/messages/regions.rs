//! Connects the read router and the timers to their wire messages.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::Consistency;

use crate::pure::rpc::{LogPosition, ReadRouter, Timers};

fn position(pb::ReplyIndex { epoch, index }: pb::ReplyIndex) -> LogPosition {
    LogPosition { epoch, index }
}

impl ReadRouter {
    /// Records the position of a leader's reply or refusal. Must be called before the caller learns the result.
    pub fn saw(&mut self, index: pb::ReplyIndex) {
        self.leader_replied(position(index));
    }

    /// Builds the request for a master that [`ReadRouter::route`] has chosen.
    #[must_use]
    pub fn request(
        &self,
        address: &str,
        query: pb::follower_read_request::Query,
        now: Duration,
    ) -> pb::FollowerReadRequest {
        let consistency = match self.level_for(address, now) {
            Consistency::Strong => pb::Consistency::Strong,
            Consistency::Session => pb::Consistency::Session,
            Consistency::Bounded => pb::Consistency::Bounded,
            Consistency::Eventual => pb::Consistency::Eventual,
        };
        let LogPosition { epoch, index } = self.seen();
        pb::FollowerReadRequest {
            consistency: consistency.into(),
            seen: Some(pb::ReplyIndex { epoch, index }),
            max_staleness_ms: u32::try_from(self.max_staleness().as_millis()).unwrap_or(u32::MAX),
            query: Some(query),
        }
    }

    /// Records the answer to a request that was sent at `sent`. Returns how long it may be cached from now on.
    pub fn answered(
        &mut self,
        address: &str,
        reply: &pb::FollowerReadReply,
        sent: Duration,
        now: Duration,
    ) -> Duration {
        self.follower_replied(address, position(reply.applied.unwrap_or_default()), now);
        self.cache_time(reply.age_us.map(Duration::from_micros), now.saturating_sub(sent))
    }
}

impl Timers {
    /// Derives the timers from the regions in a session reply.
    #[must_use]
    pub fn from_wire(map: Option<&pb::RegionMap>) -> Self {
        match map {
            None => Self::default(),
            Some(map) if map.regions.is_empty() => Self::without_regions(map.rtt_max()),
            Some(map) => Self::new(map.rtt_max()),
        }
    }
}
