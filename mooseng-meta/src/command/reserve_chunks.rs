//! The command that returns and makes [chunk reservations](crate::chunk_reservation).

use std::collections::BTreeSet;

use mooseng_types::{ClassId, FormatVersion, FsError, ServerId, SessionId};

use super::tag;
use crate::chunk_reservation::{CHUNK_RESERVATIONS_MAX, RESERVED_CHUNKS_MAX, ReturnedChunks};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::chunk_reservation;
use crate::reply::Reply;
use crate::tables::Tables;

/// Ends some reservations of a session, and then makes a new one if the state allows it. The reply is
/// [`Reply::Chunks`] with a new reservation, and [`Reply::Done`] without.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReserveChunks {
    /// The session.
    pub session: SessionId,
    /// The reservations to end. Those that the session does not hold are skipped.
    pub returned: Vec<ReturnedChunks>,
    /// The class of the files.
    pub class: ClassId,
    /// The number of ids; 0 reserves nothing.
    pub count: u32,
    /// The servers, chosen by the leader; none reserves nothing.
    pub servers: Vec<ServerId>,
}

impl ReserveChunks {
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        if tables.format_version < FormatVersion::PACKED {
            return Err(FsError::NotSupported);
        }
        tables.need_session(self.session)?;
        let is_distinct = self.servers.iter().collect::<BTreeSet<_>>().len() == self.servers.len();
        if !is_distinct || self.count > RESERVED_CHUNKS_MAX || self.returned.len() > CHUNK_RESERVATIONS_MAX {
            return Err(FsError::Invalid);
        }

        chunk_reservation::end(tables, self.session, &self.returned);
        let first = chunk_reservation::reserve(tables, self.session, self.class, self.count, &self.servers);
        Ok(first.map_or(Reply::Done, Reply::Chunks))
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::RESERVE_CHUNKS);
        w.session(self.session);
        w.list(&self.returned, |w, returned| {
            w.chunk(returned.first);
            w.var(returned.used.into());
        });
        w.var(self.class.raw().into());
        w.var(self.count.into());
        w.list(&self.servers, Writer::server);
    }

    /// Decodes the command after its tag.
    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            session: r.session()?,
            returned: r.list(|r| Ok(ReturnedChunks { first: r.chunk()?, used: r.narrow()? }))?,
            class: ClassId::from_raw(r.narrow()?),
            count: r.narrow()?,
            servers: r.list(Reader::server)?,
        })
    }
}
