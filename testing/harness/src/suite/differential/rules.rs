//! The differences from ext4 that a mount may show. `docs/semantics.md` lists each under its name.

use rustix::fs::{Access, IFlags};
use rustix::io::Errno;

use super::facts::{Difference, Field, Value};
use super::program::{Call, FileCall, LockOwner, PathCall, Step};

/// A difference and its circumstances.
pub(super) struct Case<'a> {
    /// The step that showed it.
    pub(super) step: Step,
    /// The program's steps so far.
    pub(super) history: &'a [Step],
    pub(super) difference: &'a Difference,
    /// If the call's result differs, the flags on ext4 of the objects that it changes and of their directories.
    pub(super) flags: IFlags,
    /// Whether reads update access times.
    pub(super) is_relatime: bool,
    /// Whether a rename with `RENAME_WHITEOUT` has failed with `ENOTEMPTY`.
    pub(super) has_undone_whiteout: bool,
}

/// What an allowed difference means for the rest of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Harmless,
    /// It must disappear when the step is repeated.
    Transient,
    /// The two directories are no longer equal.
    Diverging,
}

pub(super) struct Rule {
    pub(super) name: &'static str,
    pub(super) effect: Effect,
    allows: fn(&Case<'_>) -> bool,
}

impl Rule {
    /// Whether only the kernel can cause the difference, so that the library must not show it.
    pub(super) fn needs_kernel(&self) -> bool {
        self.effect == Effect::Transient || ["statx-flags", "unlinked-flags", "ofd-pid"].contains(&self.name)
    }
}

const fn harmless(name: &'static str, allows: fn(&Case<'_>) -> bool) -> Rule {
    Rule { name, effect: Effect::Harmless, allows }
}

pub(super) const RULES: &[Rule] = &[
    harmless("directory-size", |case| case.is_number(Field::DirectorySize)),
    harmless("allocation", allocation),
    harmless("dirty-allocation", |case| case.is_bounded(Field::DirtySectors)),
    harmless("hole-granularity", |case| case.is_bounded(Field::Offset)),
    harmless("extra-ctime", |case| case.is(Field::Ctime, "unchanged", "changed")),
    Rule { name: "undone-whiteout", effect: Effect::Diverging, allows: undone_whiteout },
    harmless("cached-atime", |case| {
        case.is_relatime && case.difference.field == Field::Atime && case.difference.has_cached_reads
    }),
    harmless("statx-flags", |case| {
        case.is_number(Field::StatxFlags) && case.difference.found == Value::Number(0)
    }),
    harmless("flags-errno", flags_errno),
    harmless("unlinked-flags", unlinked_flags),
    Rule { name: "append-open", effect: Effect::Diverging, allows: append_open },
    Rule { name: "refused-write", effect: Effect::Transient, allows: refused_write },
    harmless("ofd-pid", ofd_pid),
    Rule { name: "late-release", effect: Effect::Transient, allows: late_release },
];

/// Returns the rule that allows a difference.
pub(super) fn find(case: &Case<'_>) -> Option<&'static Rule> {
    RULES.iter().find(|rule| (rule.allows)(case))
}

impl Case<'_> {
    fn is(&self, field: Field, expected: &str, found: &str) -> bool {
        self.difference.field == field
            && self.difference.expected.is(expected)
            && self.difference.found.is(found)
    }

    fn is_number(&self, field: Field) -> bool {
        let Difference { expected, found, .. } = self.difference;
        self.difference.field == field && matches!((expected, found), (Value::Number(_), Value::Number(_)))
    }

    fn is_bounded(&self, field: Field) -> bool {
        self.difference.field == field && self.difference.is_within_bounds()
    }

    fn has_run(&self, is_wanted: impl Fn(Call) -> bool) -> bool {
        self.history.iter().any(|step| is_wanted(step.call))
    }
}

fn allocation(case: &Case<'_>) -> bool {
    case.is_number(Field::OtherSectors) || case.is_bounded(Field::Sectors)
}

/// ext4 rewrites the old entry when such a rename fails, which sets its directory's times.
fn undone_whiteout(case: &Case<'_>) -> bool {
    case.has_undone_whiteout && matches!(case.difference.field, Field::Ctime | Field::Mtime)
}

/// The kernel makes its own checks first, and does not know the flags.
fn flags_errno(case: &Case<'_>) -> bool {
    let changes_nothing = matches!(
        case.step.call,
        Call::Path(_, PathCall::Access(Access::WRITE_OK) | PathCall::RemoveXattr("system.posix_acl_default"))
            | Call::File(_, FileCall::Write { .. } | FileCall::Copy { .. })
    );
    let is_kernels_answer = match case.difference.found {
        Value::Error(errno) => {
            [Errno::ACCESS, Errno::NOENT, Errno::NOTDIR, Errno::ISDIR, Errno::INVAL].contains(&errno)
        }
        Value::Number(0) => changes_nothing,
        _ => false,
    };
    !case.flags.is_empty() && case.difference.expected == Value::Error(Errno::PERM) && is_kernels_answer
}

/// The kernel opens a file again to get its flags. A mount takes the first open of a deleted file for one through an
/// outdated name.
fn unlinked_flags(case: &Case<'_>) -> bool {
    matches!(case.step.call, Call::OpenHandle(_))
        && case.difference.field == Field::Flags
        && case.difference.found == Value::Error(Errno::STALE)
}

/// ext4 checks the append-only flag when a file is opened, and a mount also when it is changed.
fn append_open(case: &Case<'_>) -> bool {
    let writes = matches!(case.step.call, Call::File(_, FileCall::Write { .. } | FileCall::Copy { .. }));
    writes
        && case.flags == IFlags::APPEND
        && matches!(case.difference.expected, Value::Number(_))
        && case.difference.found == Value::Error(Errno::PERM)
}

/// The kernel fills its pages before it asks, and the mount can drop them only after it has answered.
fn refused_write(case: &Case<'_>) -> bool {
    matches!(case.step.call, Call::File(_, FileCall::Read { .. }))
        && case.difference.field == Field::Content
        && case.has_run(|call| matches!(call, Call::Path(_, PathCall::SetFlags(flags)) if !flags.is_empty()))
}

/// The kernel takes the lock that a mount reports to be of the kind that was asked about.
fn ofd_pid(case: &Case<'_>) -> bool {
    let pid = std::process::id().to_string();
    match case.step.call {
        Call::File(_, FileCall::GetLock(lock)) if lock.owner == LockOwner::Ofd => {
            case.is(Field::LockPid, &pid, "-1")
        }
        _ => case.is(Field::LockPid, "-1", &pid),
    }
}

/// The kernel reports the last close of a file after `close` has returned.
fn late_release(case: &Case<'_>) -> bool {
    let Difference { field, expected, found, .. } = case.difference;
    let may_linger = case.has_run(|call| match call {
        Call::File(_, FileCall::Flock(_)) => true,
        Call::File(_, FileCall::SetLock(lock)) => lock.owner == LockOwner::Ofd,
        _ => false,
    });
    match case.step.call {
        Call::File(_, FileCall::Flock(_) | FileCall::SetLock(_)) => {
            may_linger && *found == Value::Error(Errno::AGAIN)
        }
        Call::File(_, FileCall::GetLock(_)) => {
            may_linger && *field == Field::Lock && !found.is("no conflict")
        }
        Call::OpenHandle(_) => *expected == Value::Error(Errno::STALE),
        _ => false,
    }
}
