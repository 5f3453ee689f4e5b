//! Workload of documents, which a client saves as editors and `rsync` do, and which all clients read.

use mooseng_history::FileOp;
use mooseng_types::{FileName, InodeId};

use super::call::Caller;
use super::data::Written;
use super::small_files::Size;
use super::{Client, Expired};
use crate::invariants::compare;
use crate::oracle::{Replacement, Revision};

/// Documents per client.
const DOCUMENTS: usize = 2;

/// A client's documents.
#[derive(Debug, Default)]
pub(super) struct OwnDocuments {
    directory: Option<u64>,
    /// The name and the inode of each document's latest revision.
    latest: [Option<(String, InodeId)>; DOCUMENTS],
    saves: u64,
}

/// How a program saves a document.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Save {
    /// It renames the new revision over the old one.
    Rename,
    /// It changes the new revision's mode after the close, and then renames it.
    ChmodAndRename,
    /// It gives the new revision another name, and unlinks the old one.
    Unlink,
}

impl Client {
    /// Saves a few revisions in quick succession, and sometimes rewrites one in place.
    pub(super) async fn save_documents(&mut self) -> Result<(), Expired> {
        let port = self.call.port.clone();
        for _ in 0..1 + port.rng(|rng| rng.below(5)) {
            let which = port.rng(|rng| usize::try_from(rng.below(DOCUMENTS as u64)).unwrap_or(0));
            let all = [Save::Rename, Save::Rename, Save::ChmodAndRename, Save::Unlink];
            let how = port.rng(|rng| rng.pick(&all).copied()).unwrap_or(Save::Rename);
            self.save_document(which, how, Size::Random).await?;
        }
        if port.rng(|rng| rng.chance(300)) {
            self.rewrite_document().await?;
        }
        Ok(())
    }

    /// Writes and closes a new revision of a document, and replaces the old one.
    pub(super) async fn save_document(&mut self, which: usize, how: Save, size: Size) -> Result<(), Expired> {
        let Some(directory) = self.documents_directory().await? else { return Ok(()) };
        self.documents.saves += 1;
        let name = format!("revision{}", self.documents.saves);
        let content = size.draw(&self.call.port);
        let Some(closed) = self.write_and_close((directory, &name), &content).await? else { return Ok(()) };
        let (inode, old) = (closed.inode, self.documents.latest[which].take());
        let target = old.as_ref().map_or_else(|| format!("document{which}"), |(name, _)| name.clone());
        let unlinked = old.as_ref().filter(|_| how == Save::Unlink);
        let renamed = FileName::parse(target.as_bytes()).ok().filter(|_| unlinked.is_none());
        let replacement = Replacement {
            target: renamed.map(|name| (InodeId::from_raw(directory), name)),
            old: old.as_ref().map(|(_, old)| *old),
        };
        {
            let documents = &mut self.oracle.borrow_mut().documents;
            documents.closed(inode, Revision { content: content.into(), closed: closed.at }, replacement);
            old.iter().for_each(|(_, old)| documents.supersede(*old));
        }
        self.call.may_lose.set(true);
        let replaced = async {
            if how == Save::ChmodAndRename {
                self.call.set_attr(inode.raw(), FileOp::SetMode(0o664)).await?.ok();
            }
            match unlinked {
                Some(_) => self.call.unlink(directory, &target).await,
                None => {
                    self.call
                        .rename((directory, &name), (directory, &target), old.as_ref().map(|_| inode))
                        .await
                }
            }
        };
        let replaced = replaced.await;
        self.call.may_lose.set(false);
        match replaced? {
            Ok(()) => {
                self.documents.latest[which] = Some((if unlinked.is_some() { name } else { target }, inode))
            }
            Err(error) if self.call.process.is_undisturbed() => {
                self.report_violation(format!("no_lost_name: {target} was not replaced: {error}"))
            }
            Err(_) => return Err(Expired),
        }
        Ok(())
    }

    /// Overwrites part of a stored revision with the same bytes, which unpacks its copies.
    pub(super) async fn rewrite_document(&mut self) -> Result<(), Expired> {
        let stored = self.documents.latest.iter().flatten().find_map(|(_, inode)| {
            let oracle = self.oracle.borrow();
            let revision =
                oracle.documents.current().get(inode).filter(|_| !oracle.unsynced.contains(inode))?;
            Some((*inode, revision.content.clone()))
        });
        let Some((inode, content)) = stored else { return Ok(()) };
        let range = content.len() / 3..content.len() / 2;
        if let Written::Lost = self.call.write_synced(inode.raw(), range.start, &content[range]).await? {
            self.oracle.borrow_mut().documents.lost(inode);
        }
        Ok(())
    }

    async fn documents_directory(&mut self) -> Result<Option<u64>, Expired> {
        if self.documents.directory.is_none() {
            let name = format!("documents{}", self.incarnation);
            match self.call.create(self.call.root(), &name, true).await? {
                Ok(attr) => self.documents.directory = Some(attr.inode),
                Err(error) => {
                    self.report_violation(format!("no_lost_name: {name} could not be created: {error}"))
                }
            }
        }
        Ok(self.documents.directory)
    }

    /// Reads a document of any client.
    pub(super) async fn read_document(&self) {
        let current: Vec<InodeId> = self.oracle.borrow().documents.current().keys().copied().collect();
        if let Some(inode) = self.call.port.rng(|rng| rng.pick(&current).copied()) {
            self.call.check_document(inode).await;
        }
    }
}

impl Caller {
    /// Compares every copy of a revision with what was written, unless it is replaced meanwhile.
    pub(super) async fn check_document(&self, inode: InodeId) {
        let found = self.read_file(inode.raw()).await;
        let mut oracle = self.process.oracle.borrow_mut();
        let Some(Revision { content, closed }) = oracle.documents.current().get(&inode).cloned() else {
            return;
        };
        let problems = match found {
            None => vec!["it is gone".to_owned()],
            Some(_) if oracle.may_have_lost(inode, closed) => Vec::new(),
            Some(found) => compare(&found.excuse(&oracle), &content, 1, None),
        };
        for problem in problems {
            oracle.report_violation(format!("acked_is_durable: the document {inode}: {problem}"));
        }
    }
}
