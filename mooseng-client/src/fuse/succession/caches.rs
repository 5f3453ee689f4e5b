//! Invalidates what the kernel has cached under an earlier process. This needs no server, so it also works in an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use fuser::Generation;
use mooseng_env::{Clock as _, SystemClock, Threads};
use mooseng_types::{Attributes, InodeId};

use super::RESENT;
use crate::common::ledger::{Ledger, Record, Risks, Slot, Topic};
use crate::fuse::caches::Kernel;
use crate::fuse::convert;
use crate::fuse::{FuseFs, Root};
use crate::pure::cache::IN_FLIGHT;
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;

/// How long to wait for names and pages. A program may hold their locks until this process answers it.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The files that have lost dirty data with an earlier process of an exclusive mount, and so may have become shorter.
/// The kernel of such a mount keeps its own length of a file. It accepts a shorter one only if the file comes with a
/// new generation number, so each of these files is *renewed*: it gets one.
#[derive(Debug)]
pub(crate) struct Renewed(BTreeMap<InodeId, Renewal>);

#[derive(Debug)]
struct Renewal {
    /// What is added to the file's generation.
    by: u16,
    /// This process has sent the kernel the new generation.
    is_sent: AtomicBool,
    _record: Slot,
}

impl Renewed {
    pub(super) fn new(ledger: &Ledger, is_exclusive: bool) -> Self {
        let renewal = |record| match record {
            Record::Renewed(inode, by) => Some((inode, by)),
            Record::AtRisk([inode, ..], risks) if is_exclusive && risks.has_any(Risks::DIRTY) => {
                Some((inode, ledger.generation()))
            }
            _ => None,
        };
        // The set sorts the renewals of a file by `by`, which grows with each process. The map keeps the last of them.
        let all: BTreeSet<_> = ledger.inherited(None).into_iter().filter_map(renewal).collect();
        Self(
            all.into_iter()
                .map(|(inode, by)| {
                    (
                        inode,
                        Renewal {
                            by,
                            is_sent: false.into(),
                            _record: ledger.keep(Record::Renewed(inode, by)),
                        },
                    )
                })
                .collect(),
        )
    }
}

impl FuseFs {
    /// Returns an object's generation for a reply to the kernel, and records that a renewed one has been sent.
    pub(crate) fn generation(&self, attr: &Attributes) -> Generation {
        let by = self.succession.renewed.0.get(&attr.inode).map_or(0, |renewal| {
            renewal.is_sent.store(true, Ordering::Relaxed);
            renewal.by
        });
        Generation(convert::generation(attr).0.wrapping_add(by.into()))
    }

    /// Whether an open may be for the kernel's inode from before the loss, where appends would leave a hole.
    pub(crate) fn opens_former_inode(&self, inode: InodeId, request: u64) -> bool {
        let renewal = self.succession.renewed.0.get(&inode);
        renewal.is_some_and(|renewal| request & RESENT != 0 || !renewal.is_sent.load(Ordering::Relaxed))
    }
}

/// Invalidates the attributes among `entries` at once, and starts on the names and on the pages of open files. An entry
/// is an inode number with a name in that directory, with `.` for its listing, or with an empty name for the object
/// alone.
pub(crate) fn invalidate_inherited(
    device: BorrowedFd<'_>,
    root: Root,
    ledger: &Ledger,
    entries: Vec<(u64, Vec<u8>)>,
) -> io::Result<()> {
    let kernel = Arc::new(Kernel::new(root, Duration::ZERO, Arc::new(SystemClock::default())));
    kernel.connect(device)?;
    let file = |record| if let Record::Handle(handle) = record { Some(handle.inode) } else { None };
    let open: BTreeSet<InodeId> = ledger.inherited(None).into_iter().filter_map(file).collect();
    let objects: BTreeSet<InodeId> =
        entries.iter().map(|(inode, _)| InodeId::from_raw(*inode)).chain(open.iter().copied()).collect();
    for object in &objects {
        kernel.invalidate_own_change(*object);
    }
    let threads = Threads::default();
    // Nothing is sent on this channel. Each thread drops its sender after its first pass, which ends the wait below.
    let (working, ended) = sync_channel::<()>(0);
    let for_pages = Arc::clone(&kernel);
    let on_pages = working.clone();
    let ledger = ledger.clone();
    threads.spawn("inval-pages", move || {
        for file in open {
            for_pages.invalidate_content(file);
        }
        drop(on_pages);
    })?;
    threads.spawn("inval-names", move || {
        invalidate_names(&kernel, &entries);
        drop(working);
        // The kernel may apply the predecessor's last replies late.
        SystemClock::default().sleep(IN_FLIGHT);
        for object in &objects {
            kernel.invalidate_own_change(*object);
        }
        invalidate_names(&kernel, &entries);
        ledger.drop_inherited_entries(Topic::KernelCache);
    })?;
    ended.recv_timeout(WAIT_MAX).ok();
    Ok(())
}

fn invalidate_names(kernel: &Kernel, entries: &[(u64, Vec<u8>)]) {
    for (directory, _) in entries.iter().filter(|(_, name)| name == b".") {
        kernel.invalidate_listing(InodeId::from_raw(*directory));
    }
    for (directory, name) in entries.iter().filter(|(_, name)| !matches!(&name[..], b"" | b".")) {
        kernel.invalidate_name(InodeId::from_raw(*directory), name);
    }
}
