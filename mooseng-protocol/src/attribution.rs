//! The users behind a request, which follow its own fields (docs/design/history.md).

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::role::Role;
use crate::rpc::Rpc;
use crate::schema::Attribution;

/// Stands for a user that the client does not know.
const UNKNOWN: i64 = -1;

/// A request with its users. It encodes as both messages in a row, so a receiver can decode either and skip the other.
#[derive(Debug, Default)]
pub struct Attributed<R> {
    request: R,
    attribution: Attribution,
}

impl<R> Attributed<R> {
    /// Attributes a request to one user, or each change of a batch to its own.
    pub fn new(request: R, users: &[Option<u32>]) -> Self {
        // The list is empty if no user is known, and has one element if all changes have the same user.
        let needed = match users {
            _ if users.iter().all(Option::is_none) => &[],
            [first, rest @ ..] if rest.iter().all(|user| user == first) => &users[..1],
            _ => users,
        };
        let users = needed.iter().map(|user| user.map_or(UNKNOWN, i64::from)).collect();
        Self { request, attribution: Attribution { users } }
    }
}

/// Returns the users in the body of any request.
#[must_use]
pub fn users_in(body: &[u8]) -> Vec<Option<u32>> {
    let users = Attribution::decode(body).unwrap_or_default().users;
    users.into_iter().map(|user| u32::try_from(user).ok()).collect()
}

impl<R: Message> Message for Attributed<R> {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.request.encode_raw(buf);
        self.attribution.encode_raw(buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.request.merge_field(tag, wire_type, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        self.request.encoded_len() + self.attribution.encoded_len()
    }

    fn clear(&mut self) {
        self.request.clear();
        self.attribution.clear();
    }
}

impl<R: Rpc> Rpc for Attributed<R> {
    const KIND: u16 = R::KIND;
    const NAME: &'static str = R::NAME;
    const SENDERS: &'static [Role] = R::SENDERS;
    type Reply = R::Reply;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb;

    #[test]
    fn released_masters_decode_the_request_and_new_ones_also_its_users() {
        let request = pb::UnlinkRequest { parent: 7, name: "name".into(), ..Default::default() };
        let sent = |users: &[Option<u32>]| Attributed::new(request.clone(), users).encode_to_vec();
        let mixed = [Some(u32::MAX), None, Some(0)];
        assert_eq!(pb::UnlinkRequest::decode(&sent(&mixed)[..]).as_ref(), Ok(&request));
        assert_eq!(users_in(&sent(&mixed)), mixed);
        assert_eq!(users_in(&sent(&[Some(5); 3])), [Some(5)]);
        assert_eq!(sent(&[None; 3]), request.encode_to_vec());
    }
}
