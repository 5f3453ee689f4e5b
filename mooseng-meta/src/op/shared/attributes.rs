//! Converts between an inode's rows and its replicated [`Attributes`].
//!
//! ```text
//! extended   empty, or: format | class var | restrictions u8 | option access ACL | option default ACL | list (name, value)
//! ```

use bytes::Bytes;
use mooseng_types::{Acl, AclKind, ChunkIndex, ClassId, InodeFlags, InodeId};

use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::crdt::{Attributes, EXTENDED_BYTES_MAX};
use crate::inode::InodeRow;
use crate::key;
use crate::op::{class, xattr};
use crate::shared::{ACL_BYTES_MAX, XATTR_BYTES_MAX};
use crate::tables::Tables;

const ACL_KINDS: [AclKind; 2] = [AclKind::Access, AclKind::Default];

const _: () = assert!(XATTR_BYTES_MAX + 2 * ACL_BYTES_MAX + 16 <= EXTENDED_BYTES_MAX);

/// The contents of [`Attributes::extended`].
#[derive(PartialEq, Eq)]
struct Extended {
    class: ClassId,
    restrictions: InodeFlags,
    acls: [Option<Bytes>; 2],
    xattrs: Vec<(Bytes, Bytes)>,
}

impl Extended {
    const NONE: Self = Self {
        class: class::DEFAULT,
        restrictions: InodeFlags::NONE,
        acls: [None, None],
        xattrs: Vec::new(),
    };

    fn of(tables: &Tables, inode: InodeId, row: &InodeRow) -> Self {
        let acl = |kind: AclKind| {
            if row.flags.has(kind.flag()) { tables.rows.get(&key::acl(inode, kind)) } else { None }
        };
        let class = row.class;
        let restrictions = row.flags.restrictions();
        Self { class, restrictions, acls: ACL_KINDS.map(acl), xattrs: xattrs_of(tables, inode, row) }
    }

    fn encode(&self) -> Bytes {
        if *self == Self::NONE {
            return Bytes::new();
        }
        let mut w = Writer::new(FORMAT, 16);
        w.var(self.class.raw().into());
        w.u8(self.restrictions.raw());
        for acl in &self.acls {
            w.option(acl.as_deref(), Writer::bytes);
        }
        w.each(&self.xattrs, |w, (name, value)| {
            w.bytes(name);
            w.bytes(value);
        });
        w.finish().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.is_empty() {
            return Ok(Self::NONE);
        }
        let mut r = open(bytes)?;
        let attributes = Self {
            class: ClassId::from_raw(r.narrow()?),
            restrictions: InodeFlags::from_raw(r.u8()?).restrictions(),
            acls: [r.option(Reader::bytes)?, r.option(Reader::bytes)?],
            xattrs: r.list(|r| Ok((r.bytes()?, r.bytes()?)))?,
        };
        let is_valid = attributes.acls.iter().flatten().all(|acl| matches!(Acl::parse(acl), Ok(Some(_))))
            && attributes.xattrs.iter().all(|(name, value)| xattr::check(name, value).is_ok())
            && attributes.xattrs.is_sorted_by(|one, next| one.0 < next.0);
        if is_valid { r.finish(attributes) } else { Err(CodecError::Value("extended attributes")) }
    }
}

/// Returns an object's extended attributes, by name.
pub(super) fn xattrs_of(tables: &Tables, inode: InodeId, row: &InodeRow) -> Vec<(Bytes, Bytes)> {
    let prefix = key::xattrs(inode);
    let limit = if row.xattr_names == 0 { 0 } else { usize::MAX };
    tables.rows.collect(&prefix, &[], limit, |key, value| {
        (Bytes::copy_from_slice(&key[prefix.len()..]), Bytes::copy_from_slice(value))
    })
}

/// Returns an object's replicated attributes.
pub(crate) fn attributes_of(tables: &Tables, inode: InodeId, row: &InodeRow) -> Attributes {
    let extended = Extended::of(tables, inode, row).encode();
    Attributes { mode: row.mode, uid: row.uid, gid: row.gid, mtime: row.mtime, extended }
}

/// Gives an object these attributes. It keeps its class if the cell lacks the wanted one, and its extended attributes,
/// ACLs and flags if theirs are malformed.
pub(crate) fn apply_attributes(tables: &mut Tables, inode: InodeId, attributes: &Attributes) {
    let Some(mut row) = tables.inode(inode) else { return };
    let old = Extended::of(tables, inode, &row);
    let Attributes { mode, uid, gid, mtime, .. } = *attributes;
    // `new` is `None` if the extended part is unchanged or malformed.
    let new = Extended::decode(&attributes.extended).ok().filter(|new| *new != old);
    if new.is_none() && (row.mode, row.uid, row.gid, row.mtime) == (mode, uid, gid, mtime) {
        return;
    }
    row.mode = mode & 0o7777;
    row.uid = uid;
    row.gid = gid;
    row.mtime = mtime;
    if let Some(new) = new {
        set_extended(tables, inode, &mut row, &old, new);
    }
    row.ctime = tables.context.stamp;
    tables.put_inode(inode, &row);
}

fn set_extended(tables: &mut Tables, inode: InodeId, row: &mut InodeRow, old: &Extended, new: Extended) {
    if new.class != row.class && tables.rows.contains(&key::class(new.class)) {
        tables.goals_mut().leave_class(row.class);
        tables.goals_mut().join_class(new.class);
        row.class = new.class;
        // The goal of the chunks has changed.
        let chunks = tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX);
        tables.touched.chunks.extend(chunks.into_iter().map(|(_, chunk)| chunk));
    }
    row.flags = row.flags.with(InodeFlags::RESTRICTIONS, false) | new.restrictions;
    for (kind, acl) in ACL_KINDS.into_iter().zip(new.acls) {
        // Only a directory can have a default ACL.
        let acl = if kind == AclKind::Access || row.is_dir() { acl } else { None };
        let had_acl = row.flags.has(kind.flag());
        row.flags = row.flags.with(kind.flag(), acl.is_some());
        match acl {
            Some(acl) => tables.rows.put(&key::acl(inode, kind), acl),
            None if had_acl => tables.rows.delete(&key::acl(inode, kind)),
            None => {}
        }
    }
    for (name, _) in &old.xattrs {
        tables.rows.delete(&key::xattr(inode, name));
    }
    row.xattr_names = new.xattrs.iter().map(|(name, _)| xattr::listed(name)).sum();
    for (name, value) in new.xattrs {
        tables.rows.put(&key::xattr(inode, &name), value);
    }
}
