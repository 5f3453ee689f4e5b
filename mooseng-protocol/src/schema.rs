//! The messages of the current schema, for MooseNG's own crates. Not a stable API.
//!
//! A type that has not grown is the one in [`pb`](crate::pb). Any other is generated again, and converts to and from its
//! frozen form with `From`. `docs/design/protocol.md` gives the reasons.
#![expect(clippy::large_enum_variant, reason = "generated")]

include!(concat!(env!("OUT_DIR"), "/schema.rs"));

/// Reads a message as a peer of another release would: unknown fields are dropped, and missing ones get their defaults.
pub fn transcode<To: prost::Message + Default>(from: &impl prost::Message) -> To {
    To::decode(bytes::Bytes::from(from.encode_to_vec()))
        .unwrap_or_else(|error| unreachable!("the build admits only compatible forms of a message: {error}"))
}

#[cfg(test)]
mod tests {
    #![expect(unreachable_pub, reason = "generated")]

    use crate::role::Role;
    use crate::rpc::Rpc;

    mod pb {
        include!(concat!(env!("OUT_DIR"), "/sample/pb.rs"));
    }

    mod schema {
        include!(concat!(env!("OUT_DIR"), "/sample/schema.rs"));
    }

    impl Rpc for schema::ListRequest {
        const KIND: u16 = 7;
        const NAME: &'static str = "ListRequest";
        const SENDERS: &'static [Role] = &[Role::Client];
        type Reply = schema::ListReply;
    }

    #[test]
    fn full_literals_and_replies_survive_a_new_field() {
        let current = schema::ListReply { disks: vec![schema::Disk { size: 5, errors: 2 }] };
        let frozen: <pb::ListRequest as Rpc>::Reply = current.into();
        assert_eq!(frozen, pb::ListReply { disks: vec![pb::Disk { size: 5 }] });
        assert_eq!(schema::ListReply::from(frozen).disks, [schema::Disk { size: 5, errors: 0 }]);
        assert_eq!(pb::ListRequest::KIND, 7);
    }

    #[test]
    fn exhaustive_match_survives_a_new_alternative() {
        let limit = |body| {
            let frozen = pb::Event::from(schema::Event { body: Some(body) });
            frozen.body.map(|pb::event::Body::Page(page)| page.limit)
        };
        let shared: schema::Page = pb::Page { limit: 3 };
        assert_eq!(limit(schema::event::Body::Page(shared)), Some(3));
        assert_eq!(
            limit(schema::event::Body::Alarm(schema::Alarm { state: schema::State::Down.into() })),
            None
        );
        assert!(pb::State::try_from(1).is_err());
    }
}
