//! The other lost parts of a chunk, which a repair makes in the same pass as its own and sends to their servers (RFC 0024). Pure.

use bytes::Bytes;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, convert, pb};
use mooseng_types::Part;

/// A piece on its way to another server.
#[derive(Debug)]
pub struct Delivery {
    /// Of that server.
    pub address: String,
    /// What it is asked.
    pub request: pb::DeliverPartRequest,
    /// The request's payload.
    pub bytes: Bytes,
}

/// Who gets parts, and the pieces that are not sent yet: one for each at most.
#[derive(Debug)]
pub struct Deliveries {
    targets: Vec<(Part, pb::PartTarget)>,
    unsent: Vec<Delivery>,
}

impl Deliveries {
    /// Those of an order; `None` if it names a part twice, or one that its code does not have.
    pub(crate) fn of(order: &pb::CopyChunk) -> Option<Self> {
        let indexes = 1..=order.data_parts.saturating_add(order.parity_parts);
        let mut targets: Vec<(Part, pb::PartTarget)> = Vec::new();
        for target in &order.others {
            let part = convert::part(order.chunk, target.index).ok()?;
            let is_twice = target.index == order.part || targets.iter().any(|(other, _)| *other == part);
            if is_twice || !indexes.contains(&target.index) {
                return None;
            }
            targets.push((part, target.clone()));
        }
        Some(Self { targets, unsent: Vec::new() })
    }

    /// The parts that are wanted.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = u8> {
        self.targets.iter().map(|(part, _)| part.index())
    }

    /// Takes what these parts have from `offset` on, in the order of [`Self::indexes`].
    pub(crate) fn add(&mut self, offset: u64, pieces: Vec<Vec<u8>>, last: bool) {
        for ((part, target), bytes) in self.targets.iter().zip(pieces) {
            let request = pb::DeliverPartRequest {
                token: target.token.clone(),
                chunk: part.chunk().raw(),
                part: target.index,
                offset: u32::try_from(offset).unwrap_or(u32::MAX),
                checksums: checksum::of_range(*part, offset, &bytes),
                last,
            };
            self.unsent.push(Delivery { address: target.address.clone(), request, bytes: bytes.into() });
        }
    }

    /// Whether all is sent that is made.
    pub(crate) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// A piece to send.
    pub fn pop(&mut self) -> Option<Delivery> {
        self.unsent.pop()
    }

    /// A server has not taken a piece, and gets no more. The leader orders its part again; the others go on.
    pub fn failed(&mut self, delivery: &Delivery, error: &CallError) {
        let pb::DeliverPartRequest { chunk, part, .. } = delivery.request;
        tracing::warn!(chunk, part, to = delivery.address, %error, "part not delivered");
        self.targets.retain(|(_, target)| target.index != part);
    }
}
