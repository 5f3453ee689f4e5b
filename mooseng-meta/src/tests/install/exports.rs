//! Tests of confined sessions in a mirror.

use mooseng_types::{ExportId, FormatVersion, Squash};

use super::*;
use crate::command::{ClusterCommand, ConfineCommand};
use crate::confinement::Confinement;

#[test]
fn renamed_file_leaves_no_back_reference_behind() {
    let mut pair = Pair::new();
    let inside = pair.primary.make(ROOT, "in", DIR);
    let file = pair.primary.make(inside, "a", FILE);
    pair.round(false);
    let confinement = Confinement {
        export: ExportId::from_raw(1),
        generation: 1,
        root: ObjectId::of(inside).in_cell(MIRROR),
        read_only: true,
        squash: Squash::None,
        anon_uid: 1,
        anon_gid: 1,
    };
    pair.mirror.done(ClusterCommand::RaiseLevel { level: FormatVersion::SECURITY });
    pair.mirror.done(ConfineCommand::Session { session: pair.mirror.session, confinement });
    let is_seen = |pair: &Pair| {
        pair.mirror.state.session_table().view(confinement, None).sees(ObjectId::of(file).in_cell(MIRROR))
    };

    rename(&mut pair.primary, inside, "a", inside, "b");
    pair.round(false);
    assert!(is_seen(&pair));
    rename(&mut pair.primary, inside, "b", ROOT, "c");
    pair.round(false);
    pair.primary.attr(NameCommand::Link { inode: file, new_parent: ROOT, new_name: World::name("d") });
    pair.round(false);
    assert!(!is_seen(&pair));
}
