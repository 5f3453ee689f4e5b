//! A simulated client, which speaks the protocol and reports its replies to the oracle.

mod audit;
mod background;
mod cache;
mod call;
mod contents;
mod counter;
mod data;
mod data_sync;
mod delegated;
mod documents;
mod files;
mod journal;
mod locks;
mod names;
mod process;
pub(crate) mod quota;
mod recording;
mod rpc;
mod runtime;
mod script;
mod shared_data;
mod shared_metadata;
mod small_files;
mod sparse;
mod trees;
mod unlinked;
mod write_back;

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use mooseng_history::NameOp;
use mooseng_types::{CellId, FsError};

pub(crate) use audit::audit;
use call::Caller;

use data::Written;
pub(crate) use documents::Save;
use process::Process;
pub(crate) use script::{Script, Step};
pub(crate) use small_files::Size;

use crate::bug::Bug;
use crate::invariants::same_reply;
use crate::oracle::{Model, NodeId, Op, Oracle, PrivateDir, SHARED_FILES};
use crate::task::{Port, Race};

/// Maximum number of nodes that a client creates in its directory.
const NODES_MAX: usize = 14;
/// The longest file, in bytes: a few blocks.
const FILE_MAX: u64 = 150_000;

/// An operation could not continue because the session is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Expired;

/// The interval at which a client tries to create its directory in a read-only cell.
const READ_ONLY_RETRY: Duration = Duration::from_millis(100);

/// One incarnation of a client.
#[derive(Debug)]
pub(crate) struct Client {
    call: Caller,
    oracle: Rc<RefCell<Oracle>>,
    /// The client number, and the index of its private directory.
    number: usize,
    incarnation: usize,
    /// The shared directory and file, as last found.
    directory: shared_metadata::SharedObject,
    file: shared_metadata::SharedObject,
    /// A directory for its delegated creates, and its path.
    small_file_dir: Option<(u64, Vec<String>)>,
    documents: documents::OwnDocuments,
    /// The tree of which it takes snapshots.
    tree: Model,
    /// The page cache of each shared file.
    pages: [Option<shared_data::CachedPages>; SHARED_FILES],
    /// Set if the client has a consistency level, and only uses counters.
    mount: Option<counter::Mount>,
}

/// Runs a client until the simulation ends it or its session expires. Without a script, its workload is random.
pub(crate) async fn run(
    port: Port,
    oracle: Rc<RefCell<Oracle>>,
    number: usize,
    cell: CellId,
    masters: u64,
    bug: Option<Bug>,
    script: Option<Script>,
) {
    let incarnation = {
        let mut oracle = oracle.borrow_mut();
        let incarnation = oracle.private.len();
        let name = format!("client{incarnation}");
        oracle.private.push(PrivateDir {
            name,
            is_created: false,
            model: Model::new(),
            earlier: Vec::new(),
            pending: None,
        });
        if oracle.progress.len() <= number {
            oracle.progress.resize(number + 1, 0);
        }
        incarnation
    };
    let process = Process::new(port, Rc::clone(&oracle), cell, masters, bug);
    let level = oracle.borrow().levels.get(&number).copied();
    let mut client = Client {
        call: Caller::new(process.clone()),
        oracle,
        number,
        incarnation,
        directory: shared_metadata::SharedObject::default(),
        file: shared_metadata::SharedObject::default(),
        small_file_dir: None,
        documents: documents::OwnDocuments::default(),
        tree: Model::new(),
        pages: Default::default(),
        mount: level.map(|level| counter::Mount::new(&process, number, masters, level)),
    };
    // An unknown outcome ends this incarnation; the simulation starts another.
    let program = async move {
        let Err(Expired) = client.run_workload(script).await;
    };
    let mut tasks: Vec<std::pin::Pin<Box<dyn Future<Output = ()>>>> = vec![
        Box::pin(program),
        Box::pin(process.clone().keep_alive()),
        Box::pin(process.clone().receive_recalls()),
        Box::pin(process.clone().serve_locks()),
    ];
    let of_writers: [std::pin::Pin<Box<dyn Future<Output = ()>>>; 6] = [
        Box::pin(process.clone().serve_recalls()),
        Box::pin(process.clone().serve_recalls()),
        Box::pin(process.clone().run_jobs()),
        Box::pin(process.clone().flush_delegated_loop()),
        Box::pin(process.clone().write_back()),
        Box::pin(process.release_idle()),
    ];
    tasks.extend(of_writers.into_iter().filter(|_| level.is_none()));
    Race::new(tasks).await;
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Ok(mut oracle) = self.oracle.try_borrow_mut() {
            oracle.incarnation_ended(self.incarnation, self.call.port.now());
            oracle.idlers.remove(&self.number);
            oracle.at_risk.remove(&self.number);
        }
    }
}

impl Client {
    /// Creates this incarnation's directory. While the cell may be read-only, it retries and drops its steps.
    async fn create_private_dir(&mut self, script: Option<&Script>) -> Result<(), Expired> {
        let name = self.oracle.borrow().private[self.incarnation].name.clone();
        let inode = loop {
            match self.call.create(self.call.root(), &name, true).await? {
                Ok(attr) => break attr.inode,
                Err(FsError::ReadOnly) if self.oracle.borrow().may_be_read_only => {
                    script.iter().for_each(|steps| steps.borrow_mut().clear());
                    self.call.port.sleep(READ_ONLY_RETRY).await;
                }
                Err(error) => {
                    self.report_violation(format!(
                        "applied_once: mkdir of a fresh name was refused: {error}"
                    ));
                    return Err(Expired);
                }
            }
        };
        let private = &mut self.oracle.borrow_mut().private[self.incarnation];
        private.is_created = true;
        private.model.set_inode(0, inode);
        Ok(())
    }

    async fn run_workload(&mut self, script: Option<Script>) -> Result<Infallible, Expired> {
        self.call.open_session().await?;
        self.create_private_dir(script.as_ref()).await?;
        if let Some(script) = script {
            return self.run_script(&script).await;
        }
        if self.mount.is_some() {
            return self.use_counters().await;
        }
        // Some clients mostly read, so they stay with a master as long as it replies.
        let read_only = self.call.port.rng(|rng| rng.chance(350));
        // Some clients keep creating files that are deleted on close.
        let opens = self.call.port.rng(|rng| rng.chance(150));
        // Some clients mostly save documents. Only read leases allow a close to return before the write-back.
        let saves = self.oracle.borrow().read_leases && self.call.port.rng(|rng| rng.chance(400));
        loop {
            let draw = self.call.port.rng(|rng| match (opens && rng.chance(800), read_only) {
                (true, _) => 28,
                _ if saves && rng.chance(500) => 11,
                (_, true) => rng.below(140),
                (_, false) => rng.below(38),
            });
            let (overwrites, records) = (self.oracle.borrow().overwrites, self.oracle.borrow().records);
            match draw {
                _ if records && self.call.port.rng(|rng| rng.chance(150)) => {
                    let writes = 1 + self.call.port.rng(|rng| rng.below(12));
                    self.record(writes).await?;
                }
                11..=12 => self.save_documents().await?,
                14 => self.overwrite_shared().await?,
                13 | 75..=79 => self.read_document().await,
                9..=10 if overwrites => self.overwrite().await?,
                80.. => self.random_shared_name(NameOp::Lookup).await?,
                70..=74 => self.read_small_file(false).await?,
                65..=69 => self.shared_file(true).await?,
                48..=64 => self.shared_directory(true).await?,
                38..=47 => self.read_shared_data().await?,
                35..=37 => self.read_small_file(false).await?,
                33..=34 => self.write_small_files().await?,
                32 => self.shared_data().await?,
                30..=31 => self.append(0).await?,
                28..=29 => self.random_unlinked().await?,
                24..=27 => self.shared_directory(false).await?,
                21..=23 => self.shared_file(false).await?,
                0..=3 => self.any_shared_name().await?,
                4 => self.list().await?,
                5 => self.shared_data().await?,
                6..=8 => self.read_back().await?,
                _ => self.change().await?,
            }
            self.record_progress();
            let pause = self.call.port.rng(|rng| rng.ms(0, 30));
            self.call.port.sleep(pause).await;
        }
    }

    fn record_progress(&self) {
        let mut oracle = self.oracle.borrow_mut();
        oracle.completed += 1;
        oracle.progress[self.number] += 1;
    }

    fn report_violation(&self, what: String) {
        self.oracle
            .borrow_mut()
            .report_violation(format!("client {} incarnation {}: {what}", self.number, self.incarnation));
    }

    fn model(&self) -> Model {
        self.oracle.borrow().private[self.incarnation].model.clone()
    }

    /// Makes a random change in the client's own directory.
    async fn change(&mut self) -> Result<(), Expired> {
        let Some(op) = self.choose(&self.model()) else { return Ok(()) };
        self.change_by(op).await
    }

    /// Rewrites one of its files, then overwrites its middle.
    async fn overwrite(&mut self) -> Result<(), Expired> {
        let port = self.call.port.clone();
        let Some(node) = port.rng(|rng| rng.pick(&self.model().files()).copied()) else {
            return self.change_by(Op::Create { dir: 0, name: "a".into() }).await;
        };
        self.change_by(Op::Truncate { node, size: 0 }).await?;
        let middle = port.rng(|rng| usize::try_from(rng.below(69_000)).unwrap_or(0));
        for (offset, length) in [(0, 70_000), (middle, 2000)] {
            self.change_by(Op::Write { node, offset, data: port.rng(|rng| rng.bytes(length)) }).await?;
        }
        Ok(())
    }

    /// Makes one change in the client's own directory; the reply must match the model.
    async fn change_by(&mut self, op: Op) -> Result<(), Expired> {
        let mut model = self.model();
        self.oracle.borrow_mut().private[self.incarnation].pending = Some(op.clone());
        self.call.port.note(|| format!("incarnation {}: {op:?}", self.incarnation));
        let (before, count) = (model.clone(), self.call.process.changes());
        let answer = match &op {
            Op::Write { node, offset, data } => {
                match self.call.write_synced(model.inode(*node), *offset, data).await? {
                    Written::Yes(attr) => Ok(Some(attr)),
                    Written::Lost => {
                        self.call
                            .port
                            .note(|| format!("incarnation {}: {op:?} was reported lost", self.incarnation));
                        return self.reset_file(model, *node).await;
                    }
                }
            }
            op => {
                self.call.may_lose.set(true);
                let answer = self.perform(&model, op).await;
                self.call.may_lose.set(false);
                answer?
            }
        };
        self.call.port.note(|| format!("incarnation {}: {op:?} completed", self.incarnation));
        let expected = model.apply(&op);
        if let (Ok(Some(attr)), Ok(Some(node))) = (&answer, &expected) {
            model.set_inode(*node, attr.inode);
        }
        if let Some(problem) = same_reply(&op, &answer, &expected, &model) {
            self.report_violation(problem);
        }
        let private = &mut self.oracle.borrow_mut().private[self.incarnation];
        (private.model, private.pending) = (model, None);
        if self.call.process.changes() > count {
            private.earlier.push((count + 1, before));
        }
        private.earlier.retain(|(change, _)| !self.call.process.is_sent(*change));
        Ok(())
    }

    /// Handles a write reported as lost: the file's content is unknown until it is truncated to zero.
    async fn reset_file(&mut self, mut model: Model, node: NodeId) -> Result<(), Expired> {
        if self.oracle.borrow().scripted && self.oracle.borrow().losses_are_faults {
            self.report_violation(
                "accepted_is_stored: a write was lost without a conflict or a crash".into(),
            );
        }
        model.lose(node);
        {
            let private = &mut self.oracle.borrow_mut().private[self.incarnation];
            (private.model, private.pending) = (model.clone(), None);
        }
        let cut = self.call.truncate(model.inode(node), 0).await?;
        if cut.is_ok() && model.apply(&Op::Truncate { node, size: 0 }).is_ok() {
            self.oracle.borrow_mut().private[self.incarnation].model = model;
        }
        Ok(())
    }

    /// Chooses a valid or nearly valid change.
    fn choose(&self, model: &Model) -> Option<Op> {
        const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
        let port = &self.call.port;
        let name = || port.rng(|rng| rng.pick(&NAMES).copied().unwrap_or("a").to_owned());
        let dirs = model.dirs();
        let dir = port.rng(|rng| rng.pick(&dirs).copied())?;
        let files = model.files();
        let file = port.rng(|rng| rng.pick(&files).copied());
        let crowded = model.nodes.len() >= NODES_MAX;
        let bytes = |most: u64| {
            port.rng(|rng| {
                let count = 1 + rng.below(most);
                rng.bytes(usize::try_from(count).unwrap_or(1))
            })
        };
        let below = |limit: u64| port.rng(|rng| usize::try_from(rng.below(limit)).unwrap_or(0));
        Some(match port.rng(|rng| rng.below(16)) {
            0 if !crowded => Op::Mkdir { dir: 0, name: ["s", "t"][below(2)].to_owned() },
            1..=3 if !crowded => Op::Create { dir, name: name() },
            4 => Op::Unlink { dir, name: name() },
            5 => Op::Rmdir { dir: 0, name: ["s", "t", "a"][below(3)].to_owned() },
            6 if !self.oracle.borrow().is_shared => Op::Link { node: file?, dir, name: name() },
            7..=8 => {
                let new_dir = port.rng(|rng| rng.pick(&dirs).copied())?;
                Op::Rename { dir, name: name(), new_dir, new_name: name() }
            }
            9 => Op::Rename { dir: 0, name: "s".into(), new_dir: 0, new_name: "t".into() },
            // This inline write bypasses the file core, as another client would. It is refused if the file may have a
            // chunk.
            10..=11 if file.is_some_and(|file| model.file(file).is_some_and(|file| !file.2)) => {
                Op::WriteInline { node: file?, offset: below(3000), data: bytes(1500) }
            }
            10..=14 => {
                let data = if below(3) == 0 { bytes(70_000) } else { bytes(3000) };
                Op::Write { node: file?, offset: below(FILE_MAX - 70_000), data }
            }
            _ => Op::Truncate { node: file?, size: below(if below(2) == 0 { 5000 } else { FILE_MAX }) },
        })
    }

    async fn perform(
        &mut self,
        model: &Model,
        op: &Op,
    ) -> Result<Result<Option<call::Attr>, FsError>, Expired> {
        let inode = |node: &NodeId| model.inode(*node);
        match op {
            Op::Mkdir { dir, name } => self.call.create(inode(dir), name, true).await.map(some),
            Op::Create { dir, name } => self.call.create(inode(dir), name, false).await.map(some),
            Op::Unlink { dir, name } => self.call.unlink(inode(dir), name).await.map(none),
            Op::Rmdir { dir, name } => self.call.rmdir(inode(dir), name).await.map(none),
            Op::Link { node, dir, name } => self.call.link(inode(node), inode(dir), name).await.map(some),
            Op::Rename { dir, name, new_dir, new_name } => {
                self.call.rename((inode(dir), name), (inode(new_dir), new_name), None).await.map(none)
            }
            Op::WriteInline { node, offset, data } => {
                self.call.write_inline(inode(node), *offset, data).await.map(some)
            }
            Op::Write { .. } => Ok(Err(FsError::NotSupported)),
            Op::Truncate { node, size } => self.call.truncate(inode(node), *size).await.map(some),
        }
    }

    /// One operation on a name that all clients use.
    async fn any_shared_name(&mut self) -> Result<(), Expired> {
        let op = match self.call.port.rng(|rng| rng.below(4)) {
            0 => NameOp::Create,
            1 => NameOp::Unlink,
            _ => NameOp::Lookup,
        };
        self.random_shared_name(op).await
    }
}

type Refusable<T> = Result<T, FsError>;

fn some(answer: Refusable<call::Attr>) -> Refusable<Option<call::Attr>> {
    answer.map(Some)
}

fn none(answer: Refusable<()>) -> Refusable<Option<call::Attr>> {
    answer.map(|()| None)
}

/// Delay between attempts when there is no alternative to waiting.
const RETRY: Duration = Duration::from_millis(60);
