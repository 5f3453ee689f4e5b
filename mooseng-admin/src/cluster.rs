//! The cells of a cluster, and which of them holds a path or an inode.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId};

use crate::cell_map;
use crate::error::{Error, Result};
use crate::masters::{BACKGROUND_TIMEOUT, Masters, add_address};

/// A cluster with its cell map, by which it routes calls. A cluster without cells has only the root cell.
///
/// Paths start at the file system root. Fetch the map again to see newer cells.
#[derive(Clone, Debug)]
pub struct Cluster {
    root: Masters,
    /// The cells, and the junctions at which they appear.
    pub map: pb::CellMap,
}

impl Cluster {
    /// Fetches the map from the root cell's leader or, without one, from the other masters.
    pub fn fetch(masters: &Masters) -> Result<Self> {
        Ok(Self::new(masters, cell_map::fetch(masters)?))
    }

    /// Uses a map that the caller has.
    pub fn new(masters: &Masters, map: pb::CellMap) -> Self {
        Self { root: masters.clone(), map }
    }

    /// Whether there is any cell besides the root cell.
    pub fn are_several(&self) -> bool {
        self.map.cells.iter().any(|info| info.cell != 0)
    }

    /// Returns the junction at or above a path from the file system root.
    pub fn junction_at(&self, path: &[u8]) -> Option<&pb::Junction> {
        self.map.junctions.iter().find(|junction| is_at_or_below(path, &junction.path))
    }

    /// Returns a cell's junction; `None` for the root cell.
    pub fn junction(&self, cell: CellId) -> Option<&pb::Junction> {
        let id = self.info(cell)?.junction;
        self.map.junctions.iter().find(|junction| junction.id == id)
    }

    /// Returns a cell's entry in the map.
    pub fn info(&self, cell: CellId) -> Option<&pb::CellInfo> {
        self.map.cells.iter().find(|info| info.cell == u32::from(cell.raw()))
    }

    /// Returns the masters, bound to a cell. Its leader and its other members are tried first.
    pub fn masters(&self, cell: CellId) -> Masters {
        let mut masters = self.root.with_cell(cell);
        if !self.are_several() {
            return masters;
        }
        let Some(info) = self.info(cell) else { return masters };
        let leader = leading_report(info).map(|report| report.leader_address.as_str());
        let members = info.masters.iter().map(|member| member.address.as_str());
        masters.addresses.clear();
        for address in leader.into_iter().chain(members).chain(self.root.addresses.iter().map(String::as_str))
        {
            if !address.is_empty() {
                add_address(&mut masters.addresses, address);
            }
        }
        if leader.is_none()
            && info.report_age_ms.is_some_and(|age| u128::from(age) > masters.leader_timeout.as_millis())
        {
            // The cell has been silent for longer than an election takes, so calls wait only briefly for its leader.
            // The full waits for several such cells would add up to minutes.
            masters.leader_timeout = BACKGROUND_TIMEOUT;
        }
        masters.junction = self.junction(cell).map(|junction| junction.path.to_vec()).unwrap_or_default();
        masters
    }

    /// Returns the masters of the cell that holds an inode, a chunk or a session. All three kinds of id contain their
    /// cell in the same way.
    pub fn owner(&self, id: u64) -> Masters {
        self.masters(InodeId::from_raw(id).cell())
    }

    /// Returns the cell that serves a junction: its primary or, for a shared directory, the first member that has a
    /// leader and data. If no member has both, the first one is returned.
    pub fn serving(&self, junction: &pb::Junction) -> CellId {
        let is_usable = |info: &pb::CellInfo| {
            leading_report(info).and_then(|report| report.role.as_ref()).is_some_and(|role| role.has_data)
        };
        let members = self.map.cells.iter().filter(|info| info.junction == junction.id);
        // A shared directory has no primary, which the map gives as 0. `false` sorts first, so a usable member wins.
        let number = match junction.primary {
            0 => members.min_by_key(|info| !is_usable(info)).map_or(junction.id, |info| info.cell),
            primary => primary,
        };
        cell_id(number).unwrap_or(CellId::ROOT)
    }

    /// Returns the active cells other than the root cell.
    pub fn active(&self) -> impl Iterator<Item = CellId> {
        let active =
            self.map.cells.iter().filter(|info| info.cell != 0 && info.phase() == pb::CellPhase::Active);
        active.filter_map(|info| cell_id(info.cell))
    }

    /// Returns those of [`Self::active`] whose leaders have not reported recently.
    pub fn silent(&self) -> Vec<CellId> {
        self.active().filter(|cell| self.info(*cell).and_then(leading_report).is_none()).collect()
    }

    /// Returns the masters of the cell that serves a path, and the path from that cell's root.
    pub fn locate(&self, path: &[u8]) -> (Masters, Vec<u8>) {
        let Some(junction) = self.junction_at(path) else {
            return (self.masters(CellId::ROOT), path.to_vec());
        };
        let below = &path[junction.path.len()..];
        let below: &[u8] = if below.is_empty() { b"/" } else { below };
        (self.masters(self.serving(junction)), below.to_vec())
    }

    /// Returns the path of the directory with this inode number. Except for a cell's root, this takes a scan.
    pub fn path_of(&self, directory: u64) -> Result<PathBuf> {
        let masters = self.owner(directory);
        let full = |path: &[u8]| OsStr::from_bytes(&masters.full_path(path)).into();
        if InodeId::from_raw(directory) == masters.cell().root() {
            return Ok(full(b"/"));
        }
        let reply = masters.call_scan(&pb::FindNamesRequest { inodes: vec![directory] })?;
        let path = reply.objects.first().and_then(|names| names.paths.first());
        Ok(full(path.ok_or_else(|| Error::Rejected("the directory was removed".into()))?))
    }

    /// Changes a directory's quota. The path and the account in `limits` are ignored.
    pub fn set_quota(&self, path: &[u8], limits: pb::SetQuotaRequest) -> Result<()> {
        let (masters, path) = self.locate(path);
        let account = Some(pb::QuotaAccount::default());
        masters.call_leader(&pb::SetQuotaRequest { account, path: path.into(), ..limits }).map(drop)
    }
}

fn cell_id(number: u32) -> Option<CellId> {
    u16::try_from(number).ok().map(CellId::from_raw)
}

/// Whether `path` is `above` or below it.
pub fn is_at_or_below(path: &[u8], above: &[u8]) -> bool {
    let below = path.strip_prefix(above.strip_suffix(b"/").unwrap_or(above));
    below.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::masters::tests::masters;

    #[test]
    fn path_leads_to_the_primary_of_its_junction_and_back() {
        let junctions = vec![pb::Junction { id: 1, primary: 2, path: "/east".into(), ..Default::default() }];
        let cells = [1, 2].map(|cell| pb::CellInfo { cell, junction: 1, ..Default::default() }).to_vec();
        let cluster = Cluster::new(&masters(), pb::CellMap { junctions, cells, ..Default::default() });
        for (path, cell, inner) in [("/east", 2, "/"), ("/east/a", 2, "/a"), ("/eastern", 0, "/eastern")] {
            let (masters, found) = cluster.locate(path.as_bytes());
            assert_eq!((masters.cell().raw(), &found[..]), (cell, inner.as_bytes()));
            assert_eq!(masters.full_path(&found), path.as_bytes());
        }
    }
}
