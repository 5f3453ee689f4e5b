//! Program operations and their results.

use super::MODES;

/// An operation on one of the two directories; each has at most one name.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) enum Op {
    /// Looks up the name.
    Lookup(usize),
    /// Lists the directory.
    List(usize),
    /// The directory's attributes.
    Stat(usize),
    Create(usize),
    Unlink(usize),
    /// Moves the file to the other directory, replacing any file there.
    Rename(usize),
    /// Gives the directory this mode.
    Chmod(usize, u16),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Answer {
    /// The inode that the name refers to.
    Target(Option<u64>),
    /// Mode and number of names.
    Attributes(u16, u64),
    Created(u64),
    Done,
    /// The name is taken, or there is none.
    Refused,
}

/// The set of operations to explore.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Scope {
    /// All, on both directories.
    #[default]
    All,
    /// All on the first directory. One of them moves the file to the other.
    First,
    /// One client changes the first directory, the other asks about it and changes it too.
    Few,
}

impl Scope {
    pub(super) fn operations(self, client: usize) -> Vec<Op> {
        let all = |which| {
            let chmod = Op::Chmod(which, MODES[client]);
            let changes = [Op::Create(which), Op::Unlink(which), Op::Rename(which), chmod];
            [Op::Lookup(which), Op::List(which), Op::Stat(which)].into_iter().chain(changes)
        };
        match self {
            Self::All => (0..2).flat_map(all).collect(),
            Self::First => all(0).collect(),
            Self::Few if client == 0 => vec![Op::Unlink(0), Op::Rename(0), Op::Chmod(0, MODES[0])],
            Self::Few => vec![Op::Lookup(0), Op::Stat(0), Op::Create(0)],
        }
    }
}

impl Op {
    pub(super) fn queries() -> impl Iterator<Item = Self> {
        (0..2).flat_map(|which| [Self::Lookup(which), Self::List(which), Self::Stat(which)])
    }

    pub(super) fn is_change(self) -> bool {
        !matches!(self, Self::Lookup(_) | Self::List(_) | Self::Stat(_))
    }

    fn directories(self) -> [usize; 2] {
        match self {
            Self::Lookup(which) | Self::List(which) | Self::Stat(which) => [which; 2],
            Self::Create(which) | Self::Unlink(which) | Self::Chmod(which, _) => [which; 2],
            Self::Rename(which) => [which, 1 - which],
        }
    }

    /// Whether it changes the directory that a query reads.
    pub(super) fn touches(self, query: Self) -> bool {
        self.directories().contains(&query.directories()[0])
    }
}
