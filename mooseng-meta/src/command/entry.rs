//! Log entry encoding: its users if it has any, timestamp, request, command tag, then the command's fields in declaration order.

use mooseng_types::RequestId;

use crate::codec::v1::FORMAT;
use crate::codec::{CodecError, Reader, Writer};
use crate::command::{Command, CommandBatch, Entry, Request};
use crate::history::{USERS_MAX, Users};

const _: () = assert!(USERS_MAX == CommandBatch::LEN_MAX, "each change of a batch has a user");

/// The format of an entry that names its users. Since format version 21.
const WITH_USERS: u8 = 2;
/// Buffer capacity for an entry without a payload.
const USUAL_SIZE: usize = 96;

impl Entry {
    /// Encodes the entry for the log.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with_users(&Users::default())
    }

    /// Like `encode`, with the users behind its changes.
    #[doc(hidden)]
    #[must_use]
    pub fn encode_with_users(&self, users: &Users) -> Vec<u8> {
        let format = if users.is_empty() { FORMAT } else { WITH_USERS };
        let mut w = Writer::new(format, USUAL_SIZE + self.command.payload());
        if format == WITH_USERS {
            w.list(&users.0, Writer::user);
        }
        w.time(self.stamp);
        w.option(self.request, |w, request| {
            w.session(request.id.session);
            w.var(request.id.seq);
            w.var(request.acked_below);
        });
        self.command.encode(&mut w);
        w.finish()
    }

    /// Decodes an entry. Accepts arbitrary input.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::decode_with_users(bytes).map(|(entry, _)| entry)
    }

    /// Like `decode`, with the users behind its changes.
    #[doc(hidden)]
    pub fn decode_with_users(bytes: &[u8]) -> Result<(Self, Users), CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        let users = match format {
            FORMAT => Users::default(),
            WITH_USERS => Some(Users::new(r.list(Reader::user)?))
                .filter(|users| !users.is_empty())
                .ok_or(CodecError::Value("users"))?,
            other => return Err(CodecError::Format(other)),
        };
        let entry = Self { stamp: r.time()?, request: r.option(request)?, command: Command::decode(&mut r)? };
        r.finish((entry, users))
    }
}

fn request(r: &mut Reader<'_>) -> Result<Request, CodecError> {
    let id = RequestId { session: r.session()?, seq: r.var()? };
    Ok(Request { id, acked_below: r.var()? })
}
