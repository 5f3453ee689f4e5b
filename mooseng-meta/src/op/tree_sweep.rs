//! Empties the table of a removed snapshot: each image passes to the previous snapshot that reads it, or is dropped.
//!
//! An *image* is the old value of a row that changed after the snapshot. A snapshot reads the first image in its own
//! table or a later one, so an earlier snapshot may depend on this table (docs/design/snapshots.md).

use mooseng_types::InodeId;

use crate::codec::v1::row::{Number, decode};
use crate::key::{self, tree};
use crate::reply::Reply;
use crate::sharing::Holder;
use crate::tables::Tables;
use crate::tree_snapshot::{Cover, TreeImage};

/// The images per entry, which bounds the delay of other commands.
const IMAGES_MAX: usize = 256;

pub(crate) fn sweep(tables: &mut Tables, table: u64) -> Reply {
    let removed = tree::numbered(tree::REMOVED, table);
    let prefix = tree::image(table, &[]);
    // The removed snapshot's row holds a cursor, so that a step does not scan the tombstones of the images that earlier
    // steps have deleted.
    let Some(cursor) = tables.rows.get(&removed) else { return Reply::Done };
    let images = tables
        .rows
        .collect(&prefix, &cursor, IMAGES_MAX, |key, value| (key.to_vec(), decode::<TreeImage>(key, value)));
    for (key, image) in &images {
        pass_on(tables, table, key::imaged(key), image);
    }
    // After a full page, more images may follow.
    if let Some((last, _)) = images.get(IMAGES_MAX - 1) {
        tables.rows.put(&removed, last.clone().into());
    } else {
        tables.rows.delete(&removed);
        tables.rows.discard(&tree::numbered(tree::HELD_BYTES, table));
        tables.rows.trees.removed.remove(&table);
    }
    Reply::Done
}

/// Moves an image to its *heir*, the newest remaining snapshot that may contain the object and reads this image.
/// Without an heir, it drops the image.
fn pass_on(tables: &mut Tables, table: u64, key: &[u8], image: &TreeImage) {
    let Some((inode, _)) = tree::owner(key) else { return };
    let heir = tables.rows.trees.newest(&image.cover).filter(|heir| {
        let is_read = tables.rows.head(key).as_of(*heir).is_some_and(|(read, _)| read == table);
        // Of an object that is younger than the heir, the heir needs only the image of the inode, which records that.
        is_read && (key[0] == b'i' || !tables.rows.is_born_after(inode, *heir))
    });
    tables.rows.delete_tree_image(table, key, image.value.as_ref());
    if let Some(heir) = heir {
        tables.rows.put_tree_image(heir, key, image);
    }
    match (key[0], &image.value) {
        // The image names a chunk of a file. The heir takes over the references to it and to the chunks underneath it.
        // It gets them first, because a chunk is deleted with its last reference.
        (b'f', Some(value)) => {
            let chunk = decode::<Number>(key, value).chunk();
            let holder = Holder { table, at: tree::extent(key) };
            for chunk in tables.shared_chunks().stack_ids(chunk).into_iter().rev() {
                if let Some((table, reference)) = heir.zip(tables.row(&holder.key(chunk))) {
                    tables.shared_chunks_mut().set_reference(
                        chunk,
                        Holder { table, ..holder },
                        Some(&reference),
                    );
                }
            }
            tables.shared_chunks_mut().release_extent(chunk, holder);
        }
        (b'i', _) => forget_departure(tables, inode),
        _ => {}
    }
}

/// Deletes the row that lists the snapshots of the trees that an object has left, if none of them exists any more.
fn forget_departure(tables: &mut Tables, inode: InodeId) {
    let key = tree::numbered(tree::LEFT, inode.raw());
    if tables.row::<Cover>(&key).is_some_and(|cover| tables.rows.trees.newest(&cover).is_none()) {
        tables.rows.delete(&key);
    }
}
