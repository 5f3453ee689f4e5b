//! The gRPC encoding of messages and errors. Messages pass through as bytes.

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message as _;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataValue;

use crate::pb;
use crate::status::CallError;

/// The trailer with the encoded `ErrorReply`, which says more than a status code can.
const ERROR_TRAILER: &str = "mooseng-error-bin";

/// A codec for messages that are already encoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}

/// The status of a failed call, from which [`error_in`] restores the error.
pub fn status_of(error: &CallError) -> Status {
    let mut status = error.to_grpc();
    let reply = MetadataValue::from_bytes(&error.to_reply().encode_to_vec());
    status.metadata_mut().insert_bin(ERROR_TRAILER, reply);
    status
}

/// The daemon's error; `None` if the request did not reach its handler.
pub(super) fn error_in(status: &Status) -> Option<CallError> {
    let reply = status.metadata().get_bin(ERROR_TRAILER)?.to_bytes().ok()?;
    pb::ErrorReply::decode(reply).ok().map(CallError::from_reply)
}
