//! The cells that a command covers, and calls to each of them.

use std::ffi::OsStr;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use mooseng_admin::{Cluster, is_at_or_below};
use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_types::{CellId, FormatVersion};

use super::{ClusterStatus, Masters, call_leader};
use crate::exit::Exit;
use crate::{Target, output};

/// The cells of a cluster, and the one that `--cell` selects. A cluster without cells has only the root cell.
#[derive(Clone, Debug)]
pub(crate) struct Cells {
    cluster: Cluster,
    pub(crate) selected: Option<CellId>,
}

impl Deref for Cells {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

/// The cells that have not answered a command.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Unanswered(Vec<(CellId, anyhow::Error)>);

impl Unanswered {
    pub(crate) fn ids(&self) -> Vec<u16> {
        self.0.iter().map(|(cell, _)| cell.raw()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails with the errors of all these cells, and the exit code of the first.
    pub(crate) fn require_none(self) -> anyhow::Result<()> {
        let Some((_, first)) = self.0.first() else { return Ok(()) };
        let errors: Vec<String> = self.0.iter().map(|(_, error)| format!("{error:#}")).collect();
        Err(Exit::of(first).error(anyhow!("the result is incomplete: {}", errors.join("; "))))
    }
}

impl Cells {
    /// Fetches the map of the cluster that the command line names, and resolves `--cell`.
    pub(crate) fn open(target: &Target) -> anyhow::Result<Self> {
        let mut cells = Self::of(&super::masters(target)?)?;
        cells.selected = target.cell.as_deref().map(|word| cells.find(word).context("--cell")).transpose()?;
        Ok(cells)
    }

    /// Fetches the map.
    pub(crate) fn of(masters: &Masters) -> anyhow::Result<Self> {
        Ok(Self { cluster: Cluster::fetch(masters)?, selected: None })
    }

    pub(crate) fn new(masters: &Masters, map: pb::CellMap) -> Self {
        Self { cluster: Cluster::new(masters, map), selected: None }
    }

    /// Returns the error for a cell that the map lacks: `absence`, unless no leader can confirm that the map is current.
    pub(crate) fn absent(&self, absence: String) -> anyhow::Error {
        match call_leader(&self.masters(CellId::ROOT), &pb::ListCellsRequest { current: true }) {
            Ok(_) => anyhow!(absence),
            Err(error) => error.context("no master that answered knows such a cell"),
        }
    }

    /// Returns the cell with this number, or the one that holds this path, on a mount or from the file system root.
    pub(crate) fn find(&self, word: &Path) -> anyhow::Result<CellId> {
        let Some(digits) = word.to_str().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit())) else {
            return Ok(self.junction_of(word)?.map_or(CellId::ROOT, |junction| self.serving(junction)));
        };
        let known = digits
            .parse()
            .ok()
            .map(CellId::from_raw)
            .filter(|cell| *cell == CellId::ROOT || self.info(*cell).is_some());
        known.with_context(|| format!("there is no cell {digits}: see mooseng cell list"))
    }

    /// Returns the masters of the selected cell, or else of the root cell.
    pub(crate) fn chosen(&self) -> Masters {
        self.masters(self.selected.unwrap_or(CellId::ROOT))
    }

    /// Returns the selected cell, or else all that are active, the root cell first.
    pub(crate) fn covered(&self) -> Vec<CellId> {
        let all = std::iter::once(CellId::ROOT).chain(self.active());
        match self.selected {
            Some(cell) => vec![cell],
            None => all.collect(),
        }
    }

    /// Returns those of the covered cells that can hold anything at or below one of these paths from the root. A
    /// selected cell is always returned.
    pub(crate) fn covering(&self, paths: &[Vec<u8>]) -> Vec<CellId> {
        let holds = |cell: CellId, path: &[u8]| match self.junction(cell) {
            Some(junction) => is_at_or_below(path, &junction.path) || is_at_or_below(&junction.path, path),
            // This is the root cell. Its trash may have entries from before another cell was created at that path, so
            // it is also asked about such a path if it has a leader.
            None => self.junction_at(path).is_none() || self.info(cell).and_then(leading_report).is_some(),
        };
        let is_wanted =
            |cell: &CellId| self.selected.is_some() || paths.iter().any(|path| holds(*cell, path));
        self.covered().into_iter().filter(is_wanted).collect()
    }

    /// Like [`Self::silent_below`], for a path from the file system root, which the results show as `local`. A cell is
    /// *silent* if its leader has not reported recently.
    pub(crate) fn silent_below_root(
        &self,
        path: &[u8],
        local: &Path,
    ) -> anyhow::Result<Vec<(PathBuf, String)>> {
        let mut found = Vec::new();
        for cell in self.silent() {
            // A silent cell matters only if it is the one that serves its junction.
            let Some(junction) = self.junction(cell).filter(|junction| self.serving(junction) == cell) else {
                continue;
            };
            let why = format!("{} does not answer: see mooseng health", self.masters(cell).cell_name());
            if is_at_or_below(path, &junction.path) {
                return Err(Exit::NoLeader.error(anyhow!("{}: {why}", output::path(local))));
            }
            let below = Path::new(OsStr::from_bytes(&junction.path)).strip_prefix(OsStr::from_bytes(path));
            if let Ok(below) = below {
                found.push((local.join(below), why));
            }
        }
        Ok(found)
    }

    /// Runs `visit` for each covered cell.
    pub(crate) fn each(
        &self,
        visit: impl FnMut(&Masters) -> anyhow::Result<()>,
    ) -> anyhow::Result<Unanswered> {
        self.each_of(&self.covered(), visit)
    }

    /// Runs `visit` for each of these cells. Goes on past a failure, unless there is only one cell.
    pub(crate) fn each_of(
        &self,
        cells: &[CellId],
        mut visit: impl FnMut(&Masters) -> anyhow::Result<()>,
    ) -> anyhow::Result<Unanswered> {
        let mut unanswered = Vec::new();
        for &cell in cells {
            let masters = self.masters(cell);
            match visit(&masters) {
                Ok(()) => {}
                Err(error) if cells.len() == 1 => return Err(error),
                // The error for a missing leader already names its cell, unless that is the root cell.
                Err(error) if Exit::of(&error) == Exit::NoLeader && cell != CellId::ROOT => {
                    unanswered.push((cell, error))
                }
                Err(error) => unanswered.push((cell, error.context(masters.cell_name()))),
            }
        }
        Ok(Unanswered(unanswered))
    }
}

/// Returns the masters of the cell that `--cell` selects, or else of the root cell.
pub(crate) fn cell_masters(target: &Target) -> anyhow::Result<Masters> {
    if target.cell.is_none() { super::masters(target) } else { Ok(Cells::open(target)?.chosen()) }
}

/// Returns the map of a cluster whose status is known, with as few calls as possible.
pub(crate) fn map_after(masters: &Masters, status: &ClusterStatus) -> anyhow::Result<pb::CellMap> {
    let masters = super::with_discovered(masters.clone(), status);
    match status.leader() {
        _ if status.level < FormatVersion::CELLS.raw().into() => Ok(pb::CellMap::default()),
        Some(_) => call_leader(&masters, &pb::ListCellsRequest { current: true }),
        None => Ok(Cluster::fetch(&masters.in_background())?.map),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use mooseng_protocol::principal::PrincipalKey;

    use super::*;

    /// Cell 1 is at the first of these paths, and so on.
    pub(crate) fn cells(paths: &[&str]) -> Cells {
        let junction = |(id, path): (u32, &&str)| pb::Junction {
            id,
            primary: id,
            path: path.as_bytes().to_vec().into(),
            ..Default::default()
        };
        let junctions: Vec<_> = (1..).zip(paths).map(junction).collect();
        let ids = std::iter::once(0).chain(junctions.iter().map(|junction| junction.id));
        let cells = ids.map(|cell| pb::CellInfo { cell, junction: cell, ..Default::default() }).collect();
        let masters = crate::admin::masters_at(Vec::new(), PrincipalKey::new(&[0; 32]));
        Cells::new(&masters, pb::CellMap { junctions, cells, ..Default::default() })
    }

    #[test]
    fn word_is_a_number_or_a_path_in_a_cell() {
        let cells = cells(&["/no such/east", "/no such/a\nb"]);
        let find = |word| cells.find(Path::new(word)).ok().map(CellId::raw);
        let words = ["0", "2", "/", "/no such/east/", "/no such/x/../east/y", r"/no such/a\x0ab"];
        assert_eq!(words.map(find), [0, 2, 0, 1, 1, 2].map(Some));
        assert_eq!(["3", "65536", "", "/no such/eastern", "/no such"].map(find), [None; 5]);
    }

    #[test]
    fn path_covers_its_cell_and_those_below() {
        let cells = cells(&["/a/east", "/b"]);
        let covering = |path: &str| -> Vec<u16> {
            cells.covering(&[path.into()]).iter().map(|cell| cell.raw()).collect()
        };
        assert_eq!(
            ["/", "/a", "/a/east/x", "/bb"].map(covering),
            [vec![0, 1, 2], vec![0, 1], vec![1], vec![0]]
        );
        assert_eq!(cells.masters(CellId::from_raw(2)).full_path(b"/"), b"/b");
        assert_eq!(cells.owner(1 << 48 | 7).full_path(b"/x"), b"/a/east/x");
    }

    #[test]
    fn silent_cell_is_found_without_entering_it() {
        let cells = cells(&["/no such/east"]);
        let below = |path| cells.silent_below(Path::new(path));
        assert_eq!(below("/no such").unwrap()[0].0, Path::new("/no such/east"));
        assert!(below("/no such/west").unwrap().is_empty());
        assert_eq!(Exit::of(&below("/no such/east/x").unwrap_err()), Exit::NoLeader);
    }

    #[test]
    fn failure_of_one_cell_is_named_and_spares_the_others() {
        let mut visited = Vec::new();
        let visit = |masters: &Masters| {
            visited.push(masters.cell().raw());
            if masters.cell().raw() == 1 { Err(anyhow!("refused")) } else { Ok(()) }
        };
        let error = cells(&["/a", "/b"]).each(visit).unwrap().require_none().unwrap_err();
        assert_eq!(visited, [0, 1, 2]);
        assert_eq!(error.to_string(), "the result is incomplete: cell 1 (/a): refused");
    }
}
