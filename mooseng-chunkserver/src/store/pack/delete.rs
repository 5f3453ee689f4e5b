//! Deletes records by overwriting their containers' bitmaps, and removes containers without live records.

use std::collections::BTreeMap;
use std::io;

use mooseng_types::ChunkId;

use super::Packs;
use super::format::{Head, Name};
use super::writer::Writer;

impl Packs {
    /// Durably deletes the copies of `chunks`, ignoring those that do not exist. Needs no space, and one sync per
    /// container, which concurrent calls share. After an error the copies may be unreadable, and return at the next
    /// startup unless a later call succeeds.
    pub(crate) fn delete(&self, chunks: &[ChunkId]) -> io::Result<()> {
        self.deletes.commit(chunks.to_vec(), |chunks| {
            let mut by_container = BTreeMap::<_, Vec<_>>::new();
            let table = self.table.lock();
            for chunk in chunks {
                by_container.entry(table.find(chunk).map(|(name, _)| name)).or_default().push(chunk);
            }
            drop(table);
            // Appends get their turn between containers. Unknown chunks take a turn too, since their deletion may
            // have failed earlier.
            for chunks in by_container.into_values() {
                let mut writer = self.writer()?;
                let mut table = self.table.lock();
                writer.unsaved.extend(chunks.into_iter().filter_map(|chunk| table.remove(chunk)));
                drop(table);
                self.save_deletions(&mut writer)?;
            }
            Ok(())
        })
    }

    /// Makes all deletions in the table durable. `writer.unsaved` lists the containers that have any.
    pub(super) fn save_deletions(&self, writer: &mut Writer) -> io::Result<()> {
        writer.check_running()?;
        let mut empty = Vec::new();
        let mut heads = Vec::new();
        let table = self.table.lock();
        for container in writer.unsaved.iter().filter_map(|number| table.container(*number)) {
            if container.live_bytes == 0 {
                empty.push(container.name);
            } else {
                heads.push((container.name, Head::encode(container.name, self.cluster, &container.deleted)));
            }
        }
        drop(table);
        // Removals come first, because a copy-on-write file system needs space even to overwrite a head.
        self.remove_containers(writer, &empty)?;
        for (name, head) in heads {
            match self.file(name) {
                // The records of a lost container cannot come back. If the whole disk is gone, the sync fails.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    writer.synced(self.io.sync_dir(&self.directory))?;
                }
                file => writer.write_head(&*file?, &head)?,
            }
            writer.unsaved.remove(&name.number);
        }
        Ok(())
    }

    fn remove_containers(&self, writer: &mut Writer, names: &[Name]) -> io::Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        for name in names {
            if writer.is_active(name.number) {
                writer.active = None;
            }
            match self.io.remove(&self.path(*name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        writer.synced(self.io.sync_dir(&self.directory))?;
        for name in names {
            writer.unsaved.remove(&name.number);
            // The last close frees the file's blocks, which takes too long to happen under the lock.
            let _file = self.table.lock().remove_container(name.number);
        }
        Ok(())
    }
}
