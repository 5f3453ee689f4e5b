//! The rows of the jobs on trees.

use mooseng_types::FsError;
use mooseng_types::quota::Account;

use super::tree::Fields;
use crate::codec::{CodecError, Reader, Writer};
use crate::tree_job::{
    Existing, Frame, FrameKind, Job, NewJob, ObjectState, Outcome, Phase, Problem, Scope, Style, Task, User,
};

/// Stores each variant as one byte.
macro_rules! numbered {
    ($type:ident: $($number:literal $variant:ident),*) => {
        impl Fields for $type {
            fn write(&self, w: &mut Writer) {
                w.u8(match self {
                    $(Self::$variant => $number),*
                });
            }

            fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
                match r.u8()? {
                    $($number => Ok(Self::$variant),)*
                    _ => Err(CodecError::Value(stringify!($type))),
                }
            }
        }
    };
}

numbered!(Existing: 0 Refuse, 1 Merge, 2 Overwrite);
numbered!(Scope: 0 All, 1 Marked, 2 MarkedPart);
numbered!(Outcome: 0 Done, 1 Failed, 2 Cancelled);
numbered!(Phase: 0 Check, 1 FindChanges, 2 Locate, 3 Copy, 4 Prune, 5 Remove, 6 Discard, 7 Forget, 8 Ended);

impl Fields for Task {
    fn write(&self, w: &mut Writer) {
        match self {
            Self::Clone { source, name, existing, style } => {
                w.u8(0);
                w.inode(*source);
                w.name(name);
                existing.write(w);
                w.u8(style.splits_links.into());
                w.u8(style.marks.into());
                w.option(style.umask.map(u64::from), Writer::var);
            }
            Self::Restore { source, safety } => {
                w.u8(1);
                w.inode(*source);
                w.var(*safety);
            }
            Self::Remove { name, scope } => {
                w.u8(2);
                w.name(name);
                scope.write(w);
            }
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match r.u8()? {
            0 => Self::Clone {
                source: r.inode()?,
                name: r.name()?,
                existing: Existing::read(r)?,
                style: Style { splits_links: r.bool()?, marks: r.bool()?, umask: r.option(Reader::narrow)? },
            },
            1 => Self::Restore { source: r.inode()?, safety: r.var()? },
            2 => Self::Remove { name: r.name()?, scope: Scope::read(r)? },
            _ => return Err(CodecError::Value("task")),
        })
    }
}

impl Fields for NewJob {
    fn write(&self, w: &mut Writer) {
        w.var(self.token);
        w.inode(self.directory);
        w.var(self.user.uid.into());
        w.var(self.user.gid.into());
        w.list(&self.user.groups, |w, gid| w.var(gid.into()));
        w.u8(self.user.is_privileged.into());
        w.bytes(self.user.client.as_bytes());
        self.task.write(w);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            token: r.var()?,
            directory: r.inode()?,
            user: User {
                uid: r.narrow()?,
                gid: r.narrow()?,
                groups: r.list(Reader::narrow)?,
                is_privileged: r.bool()?,
                client: r.text()?.into(),
            },
            task: Task::read(r)?,
        })
    }
}

impl Fields for Frame {
    fn write(&self, w: &mut Writer) {
        match self.kind {
            FrameKind::Top => w.u8(0),
            FrameKind::Existing => w.u8(1),
            FrameKind::Staged => w.u8(2),
            FrameKind::Created => w.u8(3),
            FrameKind::File { next, content } => {
                w.u8(4);
                w.index(next);
                w.var(content);
            }
            FrameKind::Removed { is_intact } => {
                w.u8(5);
                w.u8(is_intact.into());
            }
        }
        w.inode(self.source);
        w.inode(self.target);
        w.option(self.last.as_ref(), Writer::name);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let kind = match r.u8()? {
            0 => FrameKind::Top,
            1 => FrameKind::Existing,
            2 => FrameKind::Staged,
            3 => FrameKind::Created,
            4 => FrameKind::File { next: r.index()?, content: r.var()? },
            5 => FrameKind::Removed { is_intact: r.bool()? },
            _ => return Err(CodecError::Value("frame")),
        };
        Ok(Self { kind, source: r.inode()?, target: r.inode()?, last: r.option(Reader::name)? })
    }
}

impl Fields for ObjectState {
    fn write(&self, w: &mut Writer) {
        match self {
            Self::Changed => w.u8(0),
            Self::Copy(copy) => {
                w.u8(1);
                w.inode(*copy);
            }
            Self::Name(name) => {
                w.u8(2);
                w.name(name);
            }
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        match r.u8()? {
            0 => Ok(Self::Changed),
            1 => r.inode().map(Self::Copy),
            2 => r.name().map(Self::Name),
            _ => Err(CodecError::Value("note")),
        }
    }
}

impl Fields for Job {
    fn write(&self, w: &mut Writer) {
        self.wanted.write(w);
        w.time(self.started);
        w.var(self.objects);
        w.var(self.left);
        w.option(self.problem.as_ref(), |w, problem| {
            w.var(problem.error.code().into());
            w.bytes(&problem.path);
        });
        w.option(self.short_of.map(Account::raw), |w, (kind, id)| {
            w.u8(kind);
            w.var(id);
        });
        self.outcome.write(w);
        self.phase.write(w);
        w.each(&self.stack, |w, frame| frame.write(w));
        w.bytes(&self.cursor);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            wanted: NewJob::read(r)?,
            started: r.time()?,
            objects: r.var()?,
            left: r.var()?,
            problem: r.option(|r| {
                Ok(Problem { error: FsError::from_code(r.narrow()?), path: r.slice()?.to_vec() })
            })?,
            short_of: r
                .option(|r| Account::from_raw(r.u8()?, r.var()?).ok_or(CodecError::Value("account")))?,
            outcome: Outcome::read(r)?,
            phase: Phase::read(r)?,
            stack: r.list(Frame::read)?,
            cursor: r.slice()?.to_vec(),
        })
    }
}
