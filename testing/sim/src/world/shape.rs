//! Shapes of simulated clusters.

use std::time::Duration;

use mooseng_types::CellId;

use crate::entropy::Rng;
use crate::net::{Geography, REGIONS};
use crate::oracle::Level;

/// The size and releases of a simulated cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// One master, two chunkservers, one client.
    One,
    /// Three masters, two chunkservers, two clients.
    Three,
    /// Five masters, two chunkservers, three clients.
    Five,
    /// Like `Three`, with a rolling upgrade from an old release.
    Mixed,
    /// Three groups on three masters, two chunkservers, a client or two for each.
    ThreeCells,
    /// Three groups on five masters, two chunkservers, two clients for each.
    FiveCells,
    /// Three masters, six chunkservers, two clients; servers are away for long and lose their disks.
    Healing,
    /// Like `Healing`, with two disks per server. Single disks are lost and drained, and old content is archived.
    Disks,
    /// Like `Healing`, and old content is erasure-coded.
    Erasure,
    /// Like `Erasure`, with only the 2+2 code, and servers fail two at a time.
    Pairs,
    /// Three masters, two chunkservers, two clients; outages and client pauses last minutes, and no disk loses
    /// anything.
    Outages,
    /// Three regions, each with a master, two chunkservers and a client; and a mount of each consistency level.
    Regions,
    /// Like `Regions`, but two regions have two masters and three chunkservers each, and the third only votes.
    Tiebreaker,
}

/// The cells other than the root in multi-cell shapes.
const OTHER_CELLS: [u16; 2] = [1, 0x1234];

impl Shape {
    /// All shapes.
    pub const ALL: [Self; 13] = [
        Self::One,
        Self::Three,
        Self::Five,
        Self::Mixed,
        Self::ThreeCells,
        Self::FiveCells,
        Self::Healing,
        Self::Disks,
        Self::Erasure,
        Self::Pairs,
        Self::Outages,
        Self::Regions,
        Self::Tiebreaker,
    ];

    /// Whether the shape tests server loss.
    pub(super) fn loses_servers(self) -> bool {
        matches!(self, Self::Healing | Self::Disks | Self::Erasure | Self::Pairs)
    }

    /// How its machines are spread over regions; `None` for a single site.
    pub(super) fn geography(self) -> Option<Geography> {
        match self {
            Self::Regions => Some(Geography { masters: 1, data_regions: 3 }),
            Self::Tiebreaker => Some(Geography { masters: 2, data_regions: 2 }),
            _ => None,
        }
    }

    /// Draws the consistency levels of the clients that only use counters.
    pub(super) fn levels(self, rng: &mut Rng) -> Vec<(usize, Level)> {
        let mut levels = [Level::Strong, Level::Session, Level::Bounded(rng.ms(100, 3000)), Level::Eventual];
        levels.rotate_left(usize::try_from(rng.below(4)).unwrap_or(0));
        (REGIONS..self.clients()).zip(levels).collect()
    }

    /// Whether content is erasure coded.
    pub(super) fn is_encoded(self) -> bool {
        matches!(self, Self::Erasure | Self::Pairs | Self::Regions | Self::Tiebreaker)
    }

    /// Chunkservers.
    pub(super) fn servers(self) -> u32 {
        match self {
            Self::Healing | Self::Disks | Self::Erasure | Self::Pairs | Self::Regions | Self::Tiebreaker => 6,
            _ => 2,
        }
    }

    pub(super) fn masters(self) -> u64 {
        match self {
            Self::One => 1,
            Self::Three | Self::Mixed | Self::ThreeCells | Self::Outages => 3,
            Self::Healing | Self::Disks | Self::Erasure | Self::Pairs | Self::Regions => 3,
            Self::Five | Self::FiveCells | Self::Tiebreaker => 5,
        }
    }

    /// The cells whose groups each master hosts, the root's first.
    pub(super) fn cells(self) -> Vec<CellId> {
        let others = match self {
            Self::ThreeCells | Self::FiveCells => &OTHER_CELLS[..],
            _ => &[][..],
        };
        let others = others.iter().map(|cell| CellId::from_raw(*cell));
        std::iter::once(CellId::ROOT).chain(others).collect()
    }

    pub(super) fn clients(self) -> usize {
        match self {
            Self::One => 1,
            Self::Three | Self::Mixed | Self::Healing | Self::Disks | Self::Erasure | Self::Pairs => 2,
            Self::Outages => 2,
            Self::Five => 3,
            Self::ThreeCells => 4,
            Self::FiveCells => 6,
            Self::Regions | Self::Tiebreaker => REGIONS + 4,
        }
    }

    /// How long its faults last.
    pub(super) fn faults(self, rng: &mut Rng) -> Duration {
        match self {
            Self::One | Self::Three | Self::Five | Self::ThreeCells | Self::FiveCells => rng.ms(2000, 6000),
            Self::Healing | Self::Disks | Self::Erasure => rng.ms(6000, 15_000),
            Self::Pairs => rng.ms(15_000, 25_000),
            Self::Regions | Self::Tiebreaker => rng.ms(30_000, 50_000),
            Self::Outages => rng.ms(90_000, 130_000),
            // An upgrade is slow, because a dead client's session blocks it.
            Self::Mixed => rng.ms(15_000, 30_000),
        }
    }

    /// Time between two faults.
    pub(super) fn until_next_fault(self, rng: &mut Rng) -> Duration {
        match self {
            // A pause long enough for dead clients' sessions to expire.
            Self::Mixed if rng.chance(120) => rng.ms(2500, 5000),
            // A pause long enough for chunks to be encoded.
            Self::Pairs if rng.chance(300) => rng.ms(1500, 3000),
            _ => rng.ms(20, 500),
        }
    }

    /// The cell in which a client works.
    pub(super) fn cell_of(self, client: usize) -> CellId {
        let cells = self.cells();
        cells.get(client % cells.len()).copied().unwrap_or(CellId::ROOT)
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Three => "three",
            Self::Five => "five",
            Self::Mixed => "mixed",
            Self::ThreeCells => "three-cells",
            Self::FiveCells => "five-cells",
            Self::Healing => "healing",
            Self::Disks => "disks",
            Self::Erasure => "erasure",
            Self::Pairs => "pairs",
            Self::Outages => "outages",
            Self::Regions => "regions",
            Self::Tiebreaker => "tiebreaker",
        }
    }
}
