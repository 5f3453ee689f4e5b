//! Checks of a client's own directory, its own files and the shared names.

use mooseng_history::NameOp;
use mooseng_types::FsError;

use super::{Client, Expired};
use crate::invariants::{compare, same_entries};
use crate::oracle::SHARED_NAMES;

impl Client {
    /// Runs an operation on a random shared name, and sometimes opens the file that a lookup finds.
    pub(super) async fn random_shared_name(&mut self, op: NameOp) -> Result<(), Expired> {
        let which = self.call.port.rng(|rng| usize::try_from(rng.below(SHARED_NAMES as u64)).unwrap_or(0));
        if let (NameOp::Lookup, Some(inode)) = (op, self.shared_name(which, op).await?)
            && self.call.port.rng(|rng| rng.chance(100))
        {
            self.open_locally(inode, (0, 1500)).await;
        }
        Ok(())
    }

    /// Runs an operation on a shared name. Returns the inode in the reply, unless the operation was refused.
    pub(super) async fn shared_name(&mut self, which: usize, op: NameOp) -> Result<Option<u64>, Expired> {
        let (generation, ticket) = {
            let history = &mut self.oracle.borrow_mut().names[which];
            let generation = history.generation();
            (generation, history.begin(generation, self.call.port.now(), op))
        };
        let (root, name) = (self.call.root(), format!("shared{which}-{generation}"));
        let (answer, is_cached) = match op {
            NameOp::Create => (self.call.create(root, &name, false).await?.map(|attr| attr.inode), false),
            NameOp::Unlink => (self.call.unlink(root, &name).await?.map(|()| 0), false),
            NameOp::Lookup => {
                let (answer, is_cached) = self.call.cached_lookup(root, &name).await;
                (answer.map(|attr| attr.inode), is_cached)
            }
        };
        match answer {
            Ok(_) | Err(FsError::Exists | FsError::NotFound) => {}
            Err(error) => {
                self.report_violation(format!("applied_once: {op:?} of a shared name was refused: {error}"))
            }
        }
        self.oracle.borrow_mut().names[which].end(ticket, self.call.port.now(), answer.ok(), is_cached);
        Ok(answer.ok())
    }

    /// Lists one of its directories and checks it against the model.
    pub(super) async fn list(&mut self) -> Result<(), Expired> {
        let model = self.model();
        let dirs = model.dirs();
        let Some(dir) = self.call.port.rng(|rng| rng.pick(&dirs).copied()) else { return Ok(()) };
        match self.call.list(model.inode(dir)).await {
            Ok(found) => same_entries(&found, &model, dir)
                .into_iter()
                .for_each(|problem| self.report_violation(problem)),
            Err(error) => self.report_violation(format!("no_lost_name: a directory was not listed: {error}")),
        }
        Ok(())
    }

    /// Reads every copy of one of its files and checks it against the model.
    pub(super) async fn read_back(&mut self) -> Result<(), Expired> {
        let model = self.model();
        let files = model.files();
        let Some(file) = self.call.port.rng(|rng| rng.pick(&files).copied()) else { return Ok(()) };
        let Some((expected, links, _)) = model.file(file).filter(|_| !model.is_content_unknown(file)) else {
            return Ok(());
        };
        let Some(found) = self.call.read_file(model.inode(file)).await else {
            self.report_violation(format!("no_lost_name: a file with {links} names is gone"));
            return Ok(());
        };
        let found = found.excuse(&self.oracle.borrow());
        for problem in compare(&found, expected, links, None) {
            self.report_violation(format!("acked_is_durable: {problem}"));
        }
        Ok(())
    }
}
