//! Final audit: a fresh client walks every directory ever created and checks its contents against the recorded replies.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use mooseng_protocol::pb;
use mooseng_types::{CellId, FileKind, FsError, InodeId};

use super::call::Caller;

use super::journal::{JOURNAL, records_of};
use super::process::Process;
use super::shared_data::cells_of;
use crate::invariants::check_tree;
use crate::oracle::{Content, Oracle, SHARED_FILES};
use crate::task::Port;

/// The contents found, by path; `None` for a directory.
type Tree = BTreeMap<String, Option<Content>>;

/// Compares the whole namespace with the recorded replies.
pub(crate) async fn audit(port: Port, oracle: Rc<RefCell<Oracle>>, cell: CellId, masters: u64) {
    let process = Process::new(port, Rc::clone(&oracle), cell, masters, None);
    let mut call = Caller::new(process.clone());
    if call.open_session().await.is_err() {
        oracle.borrow_mut().report_violation("heals: no session could be opened".into());
        return;
    }
    let incarnations = oracle.borrow().private.clone();
    let root = call.list(call.root()).await.unwrap_or_default();
    for incarnation in incarnations {
        let Some(inode) = root.get(&incarnation.name) else {
            if incarnation.is_created {
                oracle
                    .borrow_mut()
                    .report_violation(format!("no_lost_name: the directory {} is gone", incarnation.name));
            }
            continue;
        };
        match call.walk(*inode).await {
            Ok(tree) => {
                let excused = |content: Content| content.excuse(&oracle.borrow());
                let tree = tree.into_iter().map(|(path, content)| (path, content.map(excused))).collect();
                for problem in check_tree(&incarnation, &tree) {
                    oracle
                        .borrow_mut()
                        .report_violation(format!("acked_is_durable: {}: {problem}", incarnation.name));
                }
            }
            Err(error) => oracle
                .borrow_mut()
                .report_violation(format!("no_lost_name: walk of {}: {error}", incarnation.name)),
        }
    }
    for which in 0..SHARED_FILES {
        let Some(inode) = root.get(&format!("data{which}")) else { continue };
        audit_shared_file(&process, &oracle, which, InodeId::from_raw(*inode)).await;
    }
    let documents: Vec<InodeId> = oracle.borrow().documents.current().keys().copied().collect();
    for inode in documents {
        call.check_document(inode).await;
    }
    if let Some(inode) = root.get(JOURNAL) {
        audit_journal(&process, &oracle, InodeId::from_raw(*inode)).await;
    }
}

/// Checks the final contents of the shared journal.
async fn audit_journal(process: &Process, oracle: &RefCell<Oracle>, inode: InodeId) {
    let seen = records_of(process, inode).await;
    let mut oracle = oracle.borrow_mut();
    let problems = match seen {
        Some(seen) => oracle.journal.check(&seen),
        None if oracle.damaged.is_some() => return,
        None => vec!["it cannot be read".into()],
    };
    problems.into_iter().for_each(|problem| oracle.report_violation(format!("appends_are_whole: {problem}")));
}

/// Checks the final contents of a shared file.
async fn audit_shared_file(process: &Process, oracle: &RefCell<Oracle>, which: usize, inode: InodeId) {
    let report_violation = |what: String| {
        oracle
            .borrow_mut()
            .report_violation(format!("content_is_current: shared file {which} at the end: {what}"));
    };
    let from = process.port.now();
    if let Err(error) = process.open(inode).await {
        return report_violation(format!("it cannot be opened: {error}"));
    }
    let Some((seen, window)) = cells_of(process, inode, from).await else {
        // The only copy of a chunk may be corrupted.
        if oracle.borrow().damaged.is_none() {
            report_violation("it cannot be read".into());
        }
        return;
    };
    for (cell, number) in seen.iter().enumerate().flat_map(|(cell, all)| all.iter().map(move |n| (cell, *n)))
    {
        let problem = oracle.borrow().shared_files.check(which, cell, number, None, window);
        problem.into_iter().for_each(&report_violation);
    }
}

impl Caller {
    /// A directory's entries.
    pub(super) async fn list(&self, inode: u64) -> Result<BTreeMap<String, u64>, FsError> {
        let entries = self.pages(inode, 5).await?;
        Ok(entries.into_iter().map(|(name, inode, _)| (name, inode)).collect())
    }

    /// Lists a directory in a single reply.
    pub(super) async fn list_in_one(
        &self,
        inode: u64,
        entries_max: u32,
    ) -> Result<BTreeMap<String, u64>, FsError> {
        let request =
            move |_| pb::ReaddirRequest { inode, cookie: 0, entries_max, plus: false, ..Default::default() };
        let reply = self.query(request).await?;
        if !reply.end {
            return Err(FsError::Io);
        }
        Ok(reply.entries.iter().map(|entry| (name_of(entry), entry.inode)).collect())
    }

    /// Lists a directory's names page by page, in the order received.
    pub(super) async fn names_in_pages(&self, inode: u64, entries_max: u32) -> Result<Vec<String>, FsError> {
        let entries = self.pages(inode, entries_max).await?;
        Ok(entries.into_iter().map(|(name, ..)| name).collect())
    }

    pub(super) async fn pages(
        &self,
        inode: u64,
        entries_max: u32,
    ) -> Result<Vec<(String, u64, bool)>, FsError> {
        let mut entries = Vec::new();
        let mut cookie = 0;
        loop {
            let request =
                move |_| pb::ReaddirRequest { inode, cookie, entries_max, plus: false, ..Default::default() };
            let reply = self.query(request).await?;
            for entry in &reply.entries {
                let is_dir = entry.kind == u32::from(FileKind::Directory.raw());
                entries.push((name_of(entry), entry.inode, is_dir));
            }
            match reply.entries.last() {
                Some(last) if !reply.end => cookie = last.cookie,
                _ => return Ok(entries),
            }
        }
    }

    pub(super) async fn walk(&self, root: u64) -> Result<Tree, FsError> {
        let mut tree = Tree::new();
        let mut left = vec![(String::new(), root)];
        while let Some((path, dir)) = left.pop() {
            for (name, inode, is_dir) in self.pages(dir, 5).await? {
                let below = format!("{path}/{name}");
                if is_dir {
                    left.push((below.clone(), inode));
                    tree.insert(below, None);
                } else {
                    let content = self.read_file(inode).await.ok_or(FsError::NotFound)?;
                    tree.insert(below, Some(content));
                }
            }
        }
        Ok(tree)
    }
}

fn name_of(entry: &pb::DirEntry) -> String {
    String::from_utf8_lossy(&entry.name).into_owned()
}
