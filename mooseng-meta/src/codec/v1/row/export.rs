//! Encoding of exports.

use bytes::Bytes;
use mooseng_types::{CellId, Export, ExportId, Squash};

use super::{FORMAT, RowValue, open};
use crate::codec::{CodecError, Reader, Writer};

impl Writer {
    pub(crate) fn export(&mut self, export: &Export) {
        self.var(export.id.raw().into());
        self.bytes(export.name.as_bytes());
        self.bytes(&export.path);
        self.inode(export.root);
        self.var(export.cell.raw().into());
        self.u8(export.read_only.into());
        self.u8(match export.squash {
            Squash::None => 0,
            Squash::Root => 1,
            Squash::All => 2,
        });
        self.var(export.anon_uid.into());
        self.var(export.anon_gid.into());
        self.each(&export.networks, |w, network| w.bytes(network.to_string().as_bytes()));
        self.var(export.generation);
    }
}

impl Reader<'_> {
    pub(crate) fn export(&mut self) -> Result<Export, CodecError> {
        Ok(Export {
            id: ExportId::from_raw(self.narrow()?),
            name: self.text()?,
            path: self.slice()?.to_vec(),
            root: self.inode()?,
            cell: CellId::from_raw(self.narrow()?),
            read_only: self.bool()?,
            squash: match self.u8()? {
                0 => Squash::None,
                1 => Squash::Root,
                2 => Squash::All,
                _ => return Err(CodecError::Value("squash")),
            },
            anon_uid: self.narrow()?,
            anon_gid: self.narrow()?,
            networks: self.list(|r| r.text()?.parse().map_err(|_| CodecError::Value("network")))?,
            generation: self.var()?,
        })
    }
}

pub(crate) fn encode(export: &Export) -> Bytes {
    let mut w = Writer::new(FORMAT, 128 + export.path.len() + 20 * export.networks.len());
    w.export(export);
    w.finish().into()
}

impl RowValue for Export {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let export = r.export()?;
        r.finish(export)
    }
}
