//! The keys and values of table `E`.
//!
//! - `Es`: the confinement of a session.
//! - `El`: a *back-reference*, which names a directory that holds a link to an object.
//! - `Eo`: the sessions that may have a deleted object open.
//! - `Ep`: the export that owns a reservation of inode numbers.

use bytes::Bytes;
use mooseng_types::{ExportId, InodeId, SessionId, Squash};

use super::{ConfinedSessions, Confinement};
use crate::codec::v1::row::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::key;
use crate::overlay::Overlay;

const SESSIONS: &[u8] = b"Es";
const LINKS: &[u8] = b"El";
const DELETED: &[u8] = b"Eo";
const RESERVATIONS: &[u8] = b"Ep";

fn keyed(table: &[u8], id: u64) -> Vec<u8> {
    [table, &id.to_be_bytes()].concat()
}

pub(crate) fn session(session: SessionId) -> Vec<u8> {
    keyed(SESSIONS, session.raw())
}

pub(crate) fn links(inode: InodeId) -> Vec<u8> {
    keyed(LINKS, inode.raw())
}

/// Returns the key of a back-reference. The empty name stands for the one name of the object in this directory that has
/// no row of its own.
pub(crate) fn link(inode: InodeId, directory: InodeId, name: &[u8]) -> Vec<u8> {
    [&links(inode)[..], &directory.raw().to_be_bytes(), name].concat()
}

pub(crate) fn directory_in_link(key: &[u8]) -> InodeId {
    InodeId::from_raw(key::number_at(key, LINKS.len() + 8))
}

pub(crate) fn deleted(inode: InodeId) -> Vec<u8> {
    keyed(DELETED, inode.raw())
}

/// The key of the export that owns the reservation which begins at `first`.
pub(crate) fn reservation(first: InodeId) -> Vec<u8> {
    keyed(RESERVATIONS, first.raw())
}

/// Who may have a deleted object open.
pub(crate) struct Deleted {
    /// The count of the first session that was opened after the deletion.
    pub(crate) next_session: u64,
    /// The exports in which the object was visible.
    pub(crate) exports: Vec<ExportId>,
}

impl Deleted {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 16);
        w.var(self.next_session);
        w.list(&self.exports, |w, id| w.var(id.raw().into()));
        w.finish().into()
    }
}

impl RowValue for Deleted {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self { next_session: r.var()?, exports: r.list(|r| r.narrow().map(ExportId::from_raw))? };
        r.finish(row)
    }
}

impl Confinement {
    pub(crate) fn write(&self, w: &mut Writer) {
        w.var(self.export.raw().into());
        w.var(self.generation);
        w.inode(self.root);
        w.u8(self.read_only.into());
        w.u8(match self.squash {
            Squash::None => 0,
            Squash::Root => 1,
            Squash::All => 2,
        });
        w.var(self.anon_uid.into());
        w.var(self.anon_gid.into());
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            export: ExportId::from_raw(r.narrow()?),
            generation: r.var()?,
            root: r.inode()?,
            read_only: r.bool()?,
            squash: match r.u8()? {
                0 => Squash::None,
                1 => Squash::Root,
                2 => Squash::All,
                _ => return Err(CodecError::Value("squash")),
            },
            anon_uid: r.narrow()?,
            anon_gid: r.narrow()?,
        })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 32);
        self.write(&mut w);
        w.finish().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let confinement = Self::read(&mut r)?;
        r.finish(confinement)
    }
}

impl ConfinedSessions {
    pub(crate) fn load(rows: &Overlay) -> Result<Self, (String, CodecError)> {
        let has_rows = |table| !rows.collect(table, &[], 1, |_, _| ()).is_empty();
        let mut sessions = Self { has_places: has_rows(LINKS) || has_rows(DELETED), ..Self::default() };
        let stored = rows.collect(SESSIONS, &[], usize::MAX, |key, value| {
            let damaged = |source| (key.escape_ascii().to_string(), source);
            let session = SessionId::from_raw(key::number_at(key, SESSIONS.len()));
            Confinement::decode(value).map(|confinement| (session, confinement)).map_err(damaged)
        });
        for row in stored {
            let (session, confinement) = row?;
            sessions.insert(session, confinement);
        }
        Ok(sessions)
    }
}
