//! The messages that explain to an administrator why a round waits or is incomplete.

use mooseng_meta::Omitted;
use mooseng_types::CellId;

use crate::multiregion::importer::ImportProblem;

pub(super) const MASTERS_FULL: &str =
    "the round waits for space on this cell's masters: free or enlarge their disks";
pub(super) const SKIPPED: &str =
    "the last round skipped some files, so there is no recovery point until a full round has ended";

/// Says why the last round has omitted files; empty if it has not.
pub(super) fn describe_omitted(omitted: Omitted, source: CellId) -> String {
    let lost = format!(
        "the source cell cannot read the data: bring back the servers or disks in `mooseng chunk list --missing --cell {}`. If they are destroyed, save any older version from this region, then restore or delete those files",
        source.raw()
    );
    let causes = [(omitted.lost, lost), (omitted.no_space, ImportProblem::NoSpace.to_string())];
    let describe = |(count, why): (u64, String)| match count {
        0 => None,
        1 => Some(format!("1 file is left out because {why}")),
        _ => Some(format!("{count} files are left out because {why}")),
    };
    causes.into_iter().filter_map(describe).collect::<Vec<_>>().join("; ")
}

pub(super) fn too_many_versions(path: &[u8]) -> String {
    format!(
        "{:?} has too many conflicting versions for a round: run `mooseng conflict resolve PATH --keep VERSION --region REGION` on it, with the source's region",
        String::from_utf8_lossy(path)
    )
}
