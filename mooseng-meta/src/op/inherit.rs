//! The first entries of a cell, and the updates of its [inherited rows](crate::inheritance).

use bytes::Bytes;
use mooseng_types::{
    Acl, AclKind, CellId, ClassName, FormatVersion, FsError, ServerId, StorageClass, TimeNs,
};

use super::{acl, class, member};
use crate::codec::v1::row::{self, RowValue, decode};
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Writer};
use crate::inheritance::{Home, InheritedRow, RootDirectory, RootPosition};
use crate::key;
use crate::reply::Reply;
use crate::role::{Role, RoleState};
use crate::settings::Settings;
use crate::tables::{Cells, Tables};

/// Copies rows of the root cell. Returns `ESTALE` if the cell has already inherited from a later position.
pub(crate) fn rows(tables: &mut Tables, from: RootPosition, rows: &[InheritedRow]) -> Result<Reply, FsError> {
    must_be_heir(tables)?;
    if from < tables.home.inherited {
        return Err(FsError::Stale);
    }
    for InheritedRow { key, value } in rows {
        // A row without a value is one that the root cell has deleted.
        match value.clone().or_else(|| tables.cells().retained(key)) {
            Some(value) => tables.rows.put(key, value),
            None => tables.rows.delete(key),
        }
    }
    put_home(tables, Home { inherited: from, ..tables.home.clone() });
    Ok(Reply::Done)
}

/// Creates the root directory of a cell that has inherited its classes.
pub(crate) fn bootstrap(
    tables: &mut Tables,
    stamp: TimeNs,
    settings: Settings,
    region: &str,
    slot: u8,
    directory: &RootDirectory,
    mirror_of: Option<Role>,
) -> Result<Reply, FsError> {
    must_be_heir(tables)?;
    let acls = [(AclKind::Access, &directory.access_acl), (AclKind::Default, &directory.default_acl)];
    let acls = acls.into_iter().filter(|(_, value)| !value.is_empty());
    // A refused command must change nothing, so the ACLs are validated before the first change.
    for (_, value) in acls.clone() {
        Acl::parse(value).map(drop)?;
    }
    if !tables.rows.contains(&key::class(class::DEFAULT))
        || !tables.rows.contains(&key::class(directory.class))
    {
        return Err(FsError::NotFound);
    }
    member::bootstrap(tables, stamp, settings.cluster, settings.copies)?;

    let root = tables.cell.root();
    if let Some(mut row) = tables.inode(root) {
        row.mode = directory.mode & 0o7777;
        row.uid = directory.uid;
        row.gid = directory.gid;
        row.class = directory.class;
        tables.goals_mut().join_class(row.class);
        tables.put_inode(root, &row);
    }
    for (kind, value) in acls {
        // This cannot fail: the value is valid, and the directory is new.
        acl::set(tables, stamp, root, kind, value, false).ok();
    }
    tables.cells_mut().take_slot(slot);
    if let Some(role) = mirror_of {
        tables.cells_mut().put_role(RoleState { role, is_complete: false, ..RoleState::default() });
    }
    put_home(tables, Home { region: region.to_owned(), ..tables.home.clone() });
    Ok(Reply::Done)
}

/// Refuses the command unless this cell inherits rows, as every cell but the root cell does.
fn must_be_heir(tables: &Tables) -> Result<(), FsError> {
    if tables.format_version < FormatVersion::CELLS {
        Err(FsError::NotSupported)
    } else if tables.cell == CellId::ROOT {
        Err(FsError::Invalid)
    } else {
        Ok(())
    }
}

fn put_home(tables: &mut Tables, home: Home) {
    let mut w = Writer::new(FORMAT, 32);
    w.bytes(home.region.as_bytes());
    w.var(home.inherited.epoch);
    w.var(home.inherited.index);
    tables.rows.put(&key::HOME, w.finish().into());
    tables.home = home;
}

impl Cells<'_> {
    /// Returns what must remain of an inherited row that the root cell has deleted, because this cell began to use it
    /// before it learned of that. A class gives up its name, which the root cell may use again.
    pub(crate) fn retained(self, key: &[u8]) -> Option<Bytes> {
        let value = self.tables.rows.get(key)?;
        match key.first()? {
            // A chunkserver stays while a chunk of this cell has a replica on it.
            b'v' => {
                let held = key::replicas_on(ServerId::from_raw(key::short_number_at(key, 1)));
                self.tables.rows.collect(&held, &[], 1, |_, _| ()).pop().map(|()| value)
            }
            // A storage class stays while objects of this cell have it.
            b'y' if self.tables.goals().object_count(key::class_at(key)) > 0 => {
                let class: StorageClass = decode(key, &value);
                let name = ClassName::parse(&format!("removed-{}", key::class_at(key).raw()));
                Some(row::class::encode(&StorageClass { name: name.unwrap_or(class.name), ..class }))
            }
            _ => None,
        }
    }
}

impl RowValue for Home {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let home = Self { region: r.text()?, inherited: RootPosition { epoch: r.var()?, index: r.var()? } };
        r.finish(home)
    }
}
