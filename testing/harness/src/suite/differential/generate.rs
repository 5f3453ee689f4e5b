//! Generates a random program from a seed.
//!
//! Each program uses a random subset of the families of calls. Calls of one family then meet more often than in a
//! uniform mix, and no family always gets in the way of another, as immutable flags would.

use mooseng_types::CHUNK_SIZE;
use rustix::fs::{Access, FallocateFlags, FlockOperation, IFlags, OFlags, RenameFlags, XattrFlags};

use super::program::{
    Acl, Bits, Call, DIRECTORIES, FILES, FileCall, LockOwner, LockType, Name, PROCESSES, PathCall, Program,
    ROOT, RecordLock, SHARED_GROUP, SLOTS, Step, USERS,
};
use crate::random::Random;
use crate::suite::sparse_file::{FALLOCATE_MODES, Whence, near_boundary};

/// Enough to be erasure-coded directly, ending in the middle of a row.
const FILL_BYTES: u64 = 1_200_000;
/// Explicit times are far from the present, so that they compare exactly: in 2001 and in 2035.
const TIMES: [i64; 4] = [1_000_000_000, 1_000_000_500, 2_060_000_000, 2_060_000_500];
const ACL_NAMES: [Name; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

type Family = fn(&mut Generator) -> Call;

const OPTIONAL_FAMILIES: [Family; 10] = [
    Generator::names,
    Generator::data,
    Generator::sparse,
    Generator::locks,
    Generator::permissions,
    Generator::acls,
    Generator::xattrs,
    Generator::flags,
    Generator::times,
    Generator::handles,
];

/// Returns a program of about `length` steps. If `fills`, it begins with large files.
pub(super) fn program(seed: u64, length: usize, fills: bool) -> Program {
    let mut random = Random::seeded(seed);
    let mut families: Vec<Family> = vec![Generator::files];
    families.extend(OPTIONAL_FAMILIES.into_iter().filter(|_| random.below(2) == 0));
    if fills {
        families.extend([Generator::data as Family, Generator::sparse, Generator::sparse]);
    }
    let (is_watched, has_users) = (random.below(2) == 0, random.below(3) > 0);
    // Files that stay inline, files of a few blocks, and files of several rows.
    let extent = if fills { FILL_BYTES } else { [3000, 200_000, 600_000][random.index(3)] };
    let spans_chunks = random.below(5) == 0;
    let mut generator = Generator { random, extent, spans_chunks };
    let mut steps = generator.prologue(fills);
    for _ in 0..length {
        let call = generator.pick(&families)(&mut generator);
        let user = if has_users && generator.one_in(2) { generator.pick(&USERS) } else { ROOT };
        steps.push(match call {
            Call::Inspect | Call::OpenHandle(_) => Step::observer(call),
            call => Step { process: generator.random.index(PROCESSES), user, call },
        });
    }
    Program { steps, is_watched }
}

/// Returns programs that random ones rarely resemble. One writes a file whose attributes are cached from when it was
/// empty, and the other a new file whose times lie in the future.
pub(super) fn directed() -> [Program; 2] {
    let open = |slot, flags| Call::Path("c", PathCall::Open { slot, flags, mode: Bits(0o666) });
    let write = Call::File(1, FileCall::Write { offset: 4097, length: 128, seed: 1 });
    let future = Call::Path("c", PathCall::SetTimes(Some((TIMES[2], TIMES[2]))));
    let programs = [
        vec![open(0, OFlags::CREATE | OFlags::EXCL), open(1, OFlags::RDWR), write],
        vec![open(1, OFlags::CREATE | OFlags::RDWR), write, future, Call::File(1, FileCall::Fsync), write],
    ];
    programs.map(|calls| Program {
        steps: calls.into_iter().map(|call| Step { process: 0, user: ROOT, call }).collect(),
        is_watched: true,
    })
}

struct Generator {
    random: Random,
    /// The largest usual offset.
    extent: u64,
    /// Whether some offsets are near the end of the first chunk.
    spans_chunks: bool,
}

impl Generator {
    /// Creates directories and opens files, so that most later calls find something.
    fn prologue(&mut self, fills: bool) -> Vec<Step> {
        let step = |process, path, call| Step { process, user: ROOT, call: Call::Path(path, call) };
        let mut steps =
            vec![step(0, "d", PathCall::Mkdir(Bits(0o777))), step(0, "e", PathCall::Mkdir(Bits(0o777)))];
        if fills {
            steps.extend(["a", "b"].map(|path| step(0, path, PathCall::Fill { length: FILL_BYTES })));
        }
        for process in 0..PROCESSES {
            for slot in 0..SLOTS {
                let open = PathCall::Open { slot, flags: OFlags::RDWR | OFlags::CREATE, mode: Bits(0o666) };
                steps.push(step(process, self.pick(&["a", "a", "b", "d/a"]), open));
            }
        }
        steps
    }

    fn files(&mut self) -> Call {
        let (slot, mode) = (self.slot(), self.mode());
        let mut flags =
            self.pick(&[OFlags::RDWR, OFlags::RDWR, OFlags::RDWR, OFlags::WRONLY, OFlags::RDONLY]);
        match self.random.below(16) {
            0..6 => {
                for (flag, rarity) in
                    [(OFlags::CREATE, 2), (OFlags::EXCL, 8), (OFlags::TRUNC, 8), (OFlags::APPEND, 5)]
                {
                    flags.set(flag, self.one_in(rarity));
                }
                Call::Path(self.file(), PathCall::Open { slot, flags, mode })
            }
            6 | 7 => {
                flags.set(OFlags::EXCL, self.one_in(6));
                Call::Path(
                    self.pick(&DIRECTORIES),
                    PathCall::Open { slot, flags: flags | OFlags::TMPFILE, mode },
                )
            }
            8 | 9 => Call::File(slot, FileCall::LinkOpen { to: self.file() }),
            10 => Call::File(slot, FileCall::Close),
            11 => Call::File(slot, FileCall::Fstat),
            12 => Call::Path(self.any(), PathCall::Stat),
            13 if self.one_in(3) => Call::Inspect,
            _ => self.data(),
        }
    }

    fn names(&mut self) -> Call {
        let flags = self.pick(&[
            RenameFlags::empty(),
            RenameFlags::empty(),
            RenameFlags::NOREPLACE,
            RenameFlags::EXCHANGE,
            RenameFlags::WHITEOUT,
            RenameFlags::WHITEOUT | RenameFlags::NOREPLACE,
        ]);
        let (path, call) = match self.random.below(14) {
            0 | 1 => (self.pick(&DIRECTORIES), PathCall::Mkdir(self.mode())),
            2 => (self.any(), PathCall::Rmdir),
            3 | 4 => (self.file(), PathCall::Unlink),
            5 | 6 => (self.file(), PathCall::Link { to: self.file() }),
            7..10 => (self.file(), PathCall::Rename { to: self.file(), flags }),
            10 => (self.any(), PathCall::Rename { to: self.any(), flags }),
            // No target leads out of the program's directory.
            11 => (self.file(), PathCall::Symlink { target: self.pick(&["a", "b", "d"]) }),
            12 => (self.file(), PathCall::Mknod(self.mode())),
            _ => (self.pick(&DIRECTORIES), PathCall::List),
        };
        Call::Path(path, call)
    }

    fn data(&mut self) -> Call {
        let (offset, length) = (self.offset(), self.length());
        let call = match self.random.below(14) {
            0..6 => FileCall::Write { offset, length, seed: self.random.below(1000) },
            6..10 => FileCall::Read { offset, length },
            10 => FileCall::Ftruncate(offset),
            11 => return Call::Path(self.file(), PathCall::Truncate(offset)),
            12 => FileCall::Fsync,
            _ => FileCall::Evict,
        };
        Call::File(self.slot(), call)
    }

    fn sparse(&mut self) -> Call {
        let (offset, length) = (self.offset(), self.length());
        let call = match self.random.below(10) {
            0 => {
                let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                FileCall::Fallocate { mode, offset, length }
            }
            1..4 => FileCall::Fallocate { mode: self.pick(&FALLOCATE_MODES), offset, length },
            4..6 => FileCall::Seek { whence: self.pick(&[Whence::Data, Whence::Hole]), offset },
            6..9 => FileCall::Copy { from: offset, target: self.slot(), to: self.offset(), length },
            _ => return self.data(),
        };
        Call::File(self.slot(), call)
    }

    fn locks(&mut self) -> Call {
        let lock = RecordLock {
            owner: self.pick(&[LockOwner::Posix, LockOwner::Ofd]),
            kind: self.pick(&[LockType::Read, LockType::Write]),
            start: self.random.below(12) as i64,
            length: self.random.below(8) as i64,
        };
        let call = match self.random.below(10) {
            0..3 => FileCall::Flock(self.pick(&[
                FlockOperation::NonBlockingLockShared,
                FlockOperation::NonBlockingLockExclusive,
                FlockOperation::NonBlockingUnlock,
            ])),
            3..7 => FileCall::SetLock(lock),
            7 => FileCall::SetLock(RecordLock { kind: LockType::Unlock, ..lock }),
            8 => FileCall::GetLock(lock),
            _ => FileCall::GetLock(RecordLock { kind: LockType::Read, length: 1, ..lock }),
        };
        Call::File(self.slot(), call)
    }

    fn permissions(&mut self) -> Call {
        let call = match self.random.below(8) {
            0..3 => PathCall::Chmod(self.mode()),
            3 => PathCall::Chown { user: Some(self.pick(&USERS)), group: None },
            4 => PathCall::Chown { user: None, group: Some(self.group()) },
            5 => PathCall::Chown { user: Some(self.pick(&USERS)), group: Some(self.group()) },
            6 => self.access(),
            _ => return self.umask(),
        };
        Call::Path(self.any(), call)
    }

    fn acls(&mut self) -> Call {
        let user = self.one_in(2).then(|| (self.pick(&USERS), self.random.below(8) as u16));
        let group = self.one_in(2).then(|| (self.group(), self.random.below(8) as u16));
        let mask =
            (user.is_some() || group.is_some() || self.one_in(3)).then(|| self.pick(&[7, 7, 6, 5, 4, 0]));
        let acl = Acl { base: Bits(self.mode().0 & 0o777), user, group, mask };
        let (path, call) = match self.random.below(12) {
            0..3 => (self.any(), PathCall::SetAcl { name: ACL_NAMES[0], acl }),
            3 | 4 => (self.pick(&DIRECTORIES), PathCall::SetAcl { name: ACL_NAMES[1], acl }),
            5 => (self.any(), PathCall::SetAcl { name: ACL_NAMES[1], acl }),
            6 => (self.any(), PathCall::GetXattr(self.pick(&ACL_NAMES))),
            7 => (self.any(), PathCall::RemoveXattr(self.pick(&ACL_NAMES))),
            8 => (self.any(), PathCall::Chmod(self.mode())),
            9 => (self.any(), PathCall::Mkdir(self.mode())),
            10 => (self.any(), self.access()),
            _ => return self.umask(),
        };
        Call::Path(path, call)
    }

    fn xattrs(&mut self) -> Call {
        let name = self.pick(&["user.x", "user.x", "user.y", "trusted.x"]);
        let flags =
            self.pick(&[XattrFlags::empty(), XattrFlags::empty(), XattrFlags::CREATE, XattrFlags::REPLACE]);
        let call = match self.random.below(7) {
            0..3 => PathCall::SetXattr { name, length: self.pick(&[0, 1, 300]), flags },
            3 => PathCall::GetXattr(name),
            4 | 5 => PathCall::RemoveXattr(name),
            _ => PathCall::ListXattrs,
        };
        Call::Path(self.any(), call)
    }

    fn flags(&mut self) -> Call {
        if self.one_in(2) {
            return self.names();
        }
        let (none, both) = (IFlags::empty(), IFlags::IMMUTABLE | IFlags::APPEND);
        let flags = self.pick(&[none, none, none, IFlags::IMMUTABLE, IFlags::APPEND, IFlags::APPEND, both]);
        Call::Path(self.any(), PathCall::SetFlags(flags))
    }

    fn times(&mut self) -> Call {
        if self.one_in(2) {
            let call = self.pick(&[PathCall::Head, PathCall::Head, PathCall::List]);
            return Call::Path(self.any(), call);
        }
        let times = (!self.one_in(6)).then(|| (self.pick(&TIMES), self.pick(&TIMES)));
        Call::Path(self.any(), PathCall::SetTimes(times))
    }

    fn handles(&mut self) -> Call {
        let slot = self.slot();
        if self.one_in(2) {
            Call::Path(self.any(), PathCall::SaveHandle(slot))
        } else {
            Call::OpenHandle(slot)
        }
    }

    fn access(&mut self) -> PathCall {
        PathCall::Access(self.pick(&[Access::READ_OK, Access::WRITE_OK, Access::EXEC_OK]))
    }

    fn umask(&mut self) -> Call {
        Call::Umask(Bits(self.pick(&[0, 0o002, 0o022, 0o027, 0o077])))
    }

    fn mode(&mut self) -> Bits {
        let special = self.pick(&[0, 0, 0, 0, 0o1000, 0o2000, 0o4000, 0o6000]);
        Bits(special | self.pick(&[0o777, 0o777, 0o777, 0o775, 0o755, 0o750, 0o666, 0o664, 0o640, 0o444]))
    }

    fn group(&mut self) -> u32 {
        if self.one_in(2) { SHARED_GROUP } else { self.pick(&USERS) }
    }

    fn offset(&mut self) -> u64 {
        let offset = if self.one_in(6) { 0 } else { near_boundary(&mut self.random, self.extent) };
        if self.spans_chunks && self.one_in(4) {
            CHUNK_SIZE - (128 << 10) + offset % (256 << 10)
        } else {
            offset
        }
    }

    fn length(&mut self) -> u64 {
        let limit = self.pick(&[100, self.extent / 8, self.extent / 2, self.extent / 2]);
        near_boundary(&mut self.random, limit)
    }

    /// Returns a name that is usually a file's, with a bias for those that the prologue opens.
    fn file(&mut self) -> Name {
        if self.one_in(3) { self.pick(&["a", "b", "d/a"]) } else { self.pick(&FILES) }
    }

    fn any(&mut self) -> Name {
        if self.one_in(3) { self.pick(&DIRECTORIES) } else { self.file() }
    }

    fn slot(&mut self) -> usize {
        self.random.index(SLOTS)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }
}
