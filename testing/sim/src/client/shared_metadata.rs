//! Workload on shared objects: a directory in which all clients create, remove, rename and list, and a file whose
//! attributes they set. The oracle records the histories and checks at the end that they fit a single order.

use mooseng_history::{Attributes, DirOp, DirReply, FILE_MODE, FileOp};
use mooseng_types::FsError;

use super::{Client, Expired};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// More entries than a shared directory ever holds, so its listing is one reply.
const WHOLE: u32 = 100;

/// A shared object that this client has found.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct SharedObject {
    generation: usize,
    inode: u64,
}

impl Client {
    /// Runs an operation in the shared directory; read-only if `read_only`.
    pub(super) async fn shared_directory(&mut self, read_only: bool) -> Result<(), Expired> {
        let op = self.choose_in_directory(read_only);
        let generation = self.oracle.borrow_mut().directory.generation();
        let Some(found) = self.find_shared(self.directory, generation, "directory", true).await? else {
            return Ok(());
        };
        self.directory = found;
        let ticket = self.oracle.borrow_mut().directory.begin(generation, self.call.port.now(), op);
        let inode = found.inode;
        let mut is_cached = false;
        let answer = match op {
            DirOp::Create(name) => {
                let made = self.call.create(inode, name, false).await?;
                made.map(|attr| DirReply::Inode(attr.inode))
            }
            DirOp::Unlink(name) => self.call.unlink(inode, name).await?.map(|()| DirReply::Done),
            DirOp::Rename(from, to) => {
                self.call.rename((inode, from), (inode, to), None).await?.map(|()| DirReply::Done)
            }
            DirOp::Lookup(name) => {
                let found;
                (found, is_cached) = self.call.cached_lookup(inode, name).await;
                found.map(|attr| DirReply::Inode(attr.inode))
            }
            DirOp::List => self.call.list_in_one(inode, WHOLE).await.map(DirReply::Names),
        };
        let answer = answer.unwrap_or_else(DirReply::Refused);
        if matches!(answer, DirReply::Refused(error) if !matches!(error, FsError::Exists | FsError::NotFound))
        {
            self.report_violation(format!(
                "applied_once: {op:?} in the shared directory was answered {answer:?}"
            ));
        }
        self.oracle.borrow_mut().directory.end(ticket, self.call.port.now(), answer, is_cached);
        if op == DirOp::List {
            self.list_in_pages(inode).await;
        }
        Ok(())
    }

    fn choose_in_directory(&self, read_only: bool) -> DirOp {
        self.call.port.rng(|rng| {
            let mut name = || rng.pick(&NAMES).copied().unwrap_or("a");
            let (one, other) = (name(), name());
            match if read_only { 6 + rng.below(4) } else { rng.below(10) } {
                0..=2 => DirOp::Create(one),
                3 => DirOp::Unlink(one),
                4..=5 => DirOp::Rename(one, other),
                6..=7 => DirOp::Lookup(one),
                _ => DirOp::List,
            }
        })
    }

    /// Checks that a paged listing, although not atomic, terminates without duplicates, since pages follow name hashes.
    async fn list_in_pages(&mut self, inode: u64) {
        match self.call.names_in_pages(inode, 2).await {
            Ok(mut names) => {
                let count = names.len();
                names.sort_unstable();
                names.dedup();
                if names.len() != count || count > NAMES.len() {
                    self.report_violation(format!(
                        "no_lost_name: pages of the shared directory list {names:?}"
                    ));
                }
            }
            Err(error) => {
                self.report_violation(format!("no_lost_name: the shared directory was not listed: {error}"))
            }
        }
    }

    /// Sets the shared file's attributes or reads them; reads only, if `read_only`.
    pub(super) async fn shared_file(&mut self, read_only: bool) -> Result<(), Expired> {
        let op = self.call.port.rng(|rng| match if read_only { 9 } else { rng.below(7) } {
            0 => FileOp::SetMode(0o600 + u32::try_from(rng.below(64)).unwrap_or(0)),
            1..=2 => FileOp::SetSize(rng.below(3000)),
            3 => FileOp::SetMtime(i64::try_from(rng.below(1 << 40)).unwrap_or(0)),
            _ => FileOp::Get,
        });
        let generation = self.oracle.borrow_mut().file.generation();
        let Some(found) = self.find_shared(self.file, generation, "attributes", false).await? else {
            return Ok(());
        };
        self.file = found;
        let ticket = self.oracle.borrow_mut().file.begin(generation, self.call.port.now(), op);
        let (answer, is_cached) = match op {
            FileOp::Get => self.call.cached_getattr(found.inode).await,
            _ => (self.call.set_attr(found.inode, op).await?, false),
        };
        match answer {
            Ok(attr) => {
                let seen = Attributes { mode: attr.mode, size: attr.size, mtime: Some(attr.mtime_ns) };
                self.oracle.borrow_mut().file.end(ticket, self.call.port.now(), seen, is_cached);
            }
            Err(error) => self.report_violation(format!("applied_once: {op:?} of the shared file: {error}")),
        }
        Ok(())
    }

    /// Returns the shared object of this generation, which the first client creates.
    async fn find_shared(
        &mut self,
        known: SharedObject,
        generation: usize,
        kind: &str,
        dir: bool,
    ) -> Result<Option<SharedObject>, Expired> {
        if known.inode != 0 && known.generation == generation {
            return Ok(Some(known));
        }
        let (root, name) = (self.call.root(), format!("{kind}{generation}"));
        let attr = match self.call.create_with(root, &name, dir, FILE_MODE).await? {
            Err(FsError::Exists) => self.call.lookup(root, &name).await,
            other => other,
        };
        match attr {
            Ok(attr) => Ok(Some(SharedObject { generation, inode: attr.inode })),
            Err(error) => {
                self.report_violation(format!("no_lost_name: the shared object {name}: {error}"));
                Ok(None)
            }
        }
    }
}
