//! The steps of a history. Their numbers select among what exists, so every subsequence of a history is a history.

use crate::entropy::Rng;

const STEPS_MAX: u64 = 90;
const YEAR_S: i64 = 365 * 86_400;
/// The errors of a wall clock, in seconds.
const SKEWS_S: [i64; 6] = [0, -3, 3, -86_400, 3600, 10 * YEAR_S];

/// What a user does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Create,
    Symlink,
    Mkdir,
    Write,
    /// Holds a write lease while the member merges, and then commits.
    WriteDuringMerge,
    Truncate,
    Chmod,
    Unlink,
    Rmdir,
    RenameFile,
    RenameTree,
    EditConflict,
    /// Removes a conflict file or the file that has the name, or renames the first over the second.
    Resolve,
    /// Runs `conflict resolve`, which keeps one version of a path.
    KeepOne,
    Open,
    WriteOpen,
    Close,
}

/// An event at one member. `peer` selects another one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Change(Change, [u8; 4]),
    /// Advances the rounds from the peer, perhaps to the middle of one.
    Pull {
        peer: u8,
        ticks: u8,
    },
    /// Completes the rounds from all peers that it can reach.
    PullAll,
    /// Drops the messages to the peer, and perhaps those from it.
    Partition {
        peer: u8,
        is_one_way: bool,
    },
    Reconnect,
    /// Abandons the peer's open round, or else drops its base so that the next round is full.
    Release {
        peer: u8,
    },
    Restart,
    SetClock {
        skew_s: i64,
    },
    /// Does the background work of a leader.
    Maintain,
    /// The operator removes the member, which does not notice.
    Evict,
    /// The operator adds a member.
    Join,
    /// The member learns of the operator's changes.
    ReadMap,
}

/// The input of a run.
#[derive(Clone, Debug)]
pub(super) struct History {
    pub(super) founders: usize,
    pub(super) page_bytes: usize,
    /// Whether merges take several steps, between which anything may happen.
    pub(super) is_interleaved: bool,
    /// Each with the number that selects its member.
    pub(super) steps: Vec<(u8, Event)>,
}

impl History {
    pub(super) fn generate(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork();
        let founders = *rng.pick(&[3, 3, 3, 3, 3, 3, 3, 4, 4, 5]).unwrap_or(&3);
        let page_bytes = *rng.pick(&[1, 300, 64 << 10, 64 << 10]).unwrap_or(&1);
        // Swarm testing: each history omits some kinds of change, so that the others interact more often.
        let kinds = [
            (Change::Create, 4),
            (Change::Symlink, 1),
            (Change::Mkdir, 3),
            (Change::Write, 5),
            (Change::WriteDuringMerge, 1),
            (Change::KeepOne, 1),
            (Change::Truncate, 1),
            (Change::Chmod, 2),
            (Change::Unlink, 3),
            (Change::Rmdir, 2),
            (Change::RenameFile, 2),
            (Change::RenameTree, 2),
            (Change::EditConflict, 2),
            (Change::Resolve, 2),
            (Change::Open, 3),
            (Change::WriteOpen, 3),
            (Change::Close, 1),
        ];
        let enabled = kinds.into_iter().filter(|(kind, _)| *kind == Change::Create || rng.chance(800));
        let changes: Vec<_> = enabled.flat_map(|(kind, weight)| std::iter::repeat_n(kind, weight)).collect();
        let count = STEPS_MAX / 3 + rng.below(STEPS_MAX * 2 / 3);
        let steps = (0..count).map(|_| (rng.next().to_le_bytes()[0], event(&mut rng, &changes))).collect();
        Self { founders, page_bytes, is_interleaved: rng.chance(300), steps }
    }

    /// Removes steps for as long as the history still fails.
    pub(super) fn shrink(&mut self, fails: impl Fn(&Self) -> bool) {
        let mut width = self.steps.len().div_ceil(2);
        while width > 0 {
            let (before, mut at) = (self.steps.len(), 0);
            while at < self.steps.len() {
                let mut shorter = self.clone();
                shorter.steps.drain(at..self.steps.len().min(at + width));
                if fails(&shorter) {
                    *self = shorter;
                } else {
                    at += width;
                }
            }
            if width > 1 || self.steps.len() == before {
                width /= 2;
            }
        }
    }
}

fn event(rng: &mut Rng, changes: &[Change]) -> Event {
    let [a, b, c, d, peer, ..] = rng.next().to_le_bytes();
    match rng.below(100) {
        0..58 => Event::Change(*rng.pick(changes).unwrap_or(&Change::Create), [a, b, c, d]),
        58..72 => Event::Pull { peer, ticks: 1 + a % 8 },
        72..81 => Event::PullAll,
        81..83 => Event::Partition { peer, is_one_way: a % 2 == 0 },
        83 => Event::Reconnect,
        84..87 => Event::Release { peer },
        87..89 => Event::Restart,
        89..91 => Event::SetClock { skew_s: *rng.pick(&SKEWS_S).unwrap_or(&0) },
        91..96 => Event::Maintain,
        96 => Event::Evict,
        97 => Event::Join,
        _ => Event::ReadMap,
    }
}
