//! Compares exported rounds with copies of the namespace taken at their cuts.

use mooseng_types::CellId;

use super::*;
use crate::op::snapshot;
use crate::snapshot::{ExportCursor, KEY_LIMIT_DEFAULT, SnapshotId};
use crate::tests::snapshot::{Tree, restart};

const SUBSCRIBERS: [CellId; 3] = [CellId::from_raw(7), CellId::from_raw(8), CellId::from_raw(9)];

#[derive(Clone, Debug)]
enum Step {
    /// Cuts for the idle subscribers in this bit set.
    Cut(u8),
    /// Exports this many pages of this budget to a subscriber, and acknowledges a complete round.
    Export(usize, usize, usize),
    Abandon(usize),
    Unsubscribe(usize),
    SetBase(usize),
    /// Merges this many before-images.
    Merge(usize),
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let subscriber = || 0..SUBSCRIBERS.len();
    let budget = prop::sample::select(vec![1, 200, 100_000]);
    let step = prop_oneof![
        5 => (1u8..8).prop_map(Step::Cut),
        9 => (subscriber(), 1usize..6, budget).prop_map(|(who, pages, budget)| Step::Export(who, pages, budget)),
        2 => subscriber().prop_map(Step::Abandon),
        1 => subscriber().prop_map(Step::Unsubscribe),
        1 => subscriber().prop_map(Step::SetBase),
        3 => (1usize..12).prop_map(Step::Merge),
        1 => Just(Step::Restart),
    ];
    vec(step, 0..3)
}

/// A subscriber's copy of the namespace.
#[derive(Default)]
struct Mirror {
    base: Option<SnapshotId>,
    tree: Tree,
    round: Option<Round>,
}

struct Round {
    snapshot: SnapshotId,
    at_cut: Tree,
    received: Tree,
    cursor: ExportCursor,
}

/// Calls the operations directly, because the commands would finish these small merges at once.
struct Source {
    world: World,
    mirrors: [Mirror; 3],
    key_limit: u64,
}

impl Source {
    fn step(&mut self, step: &Step) {
        let t = &mut self.world.state.tables;
        match *step {
            Step::Cut(set) => self.cut(set),
            Step::Export(who, pages, budget) => (0..pages).for_each(|_| self.export(who, budget)),
            Step::Abandon(who) => {
                if let Some(round) = self.mirrors[who].round.take() {
                    snapshot::abandon(t, Some(SUBSCRIBERS[who]), round.snapshot);
                }
            }
            Step::Unsubscribe(who) => {
                snapshot::unsubscribe(t, SUBSCRIBERS[who]);
                self.mirrors[who].round = None;
            }
            Step::SetBase(who) => {
                if let Ok(base) = snapshot::set_base(t, TimeNs::from_raw(0), &[SUBSCRIBERS[who]]) {
                    self.mirrors[who] =
                        Mirror { base: Some(base), tree: Tree::of(&self.world.state), round: None };
                }
            }
            Step::Merge(rows) => snapshot::merge_rows(t, rows),
            Step::Restart => restart(&mut self.world),
        }
        let state = &mut self.world.state;
        snapshot::end_entry(&mut state.tables);
        state.skip(state.applied_index() + 1);
    }

    fn cut(&mut self, set: u8) {
        for (_, row) in self.world.state.cuts().leases_blocking_cut(usize::MAX) {
            let (session, indexes) = (row.lease.unwrap(), vec![row.index]);
            self.world.done(ContentCommand::ReleaseLease { session, inode: row.inode, indexes });
        }
        let idle: Vec<_> =
            (0..3).filter(|&who| set >> who & 1 == 1 && self.mirrors[who].round.is_none()).collect();
        let asking: Vec<_> = idle.iter().map(|&who| (SUBSCRIBERS[who], self.mirrors[who].base)).collect();
        let state = &mut self.world.state;
        if snapshot::cut(&mut state.tables, TimeNs::from_raw(0), &asking, self.key_limit, &[]).is_err() {
            return assert!(idle.is_empty() || state.cuts().snapshots().needs_merge());
        }
        for who in idle {
            let subscriber = state.cuts().snapshots().subscriber(SUBSCRIBERS[who]).unwrap();
            let mirror = &mut self.mirrors[who];
            let received = if subscriber.base.is_some() { mirror.tree.clone() } else { Tree::default() };
            let (snapshot, cursor) = (subscriber.open.unwrap(), ExportCursor::default());
            mirror.round = Some(Round { snapshot, at_cut: Tree::of(state), received, cursor });
        }
    }

    fn export(&mut self, who: usize, budget: usize) {
        let (state, mirror) = (&mut self.world.state, &mut self.mirrors[who]);
        let Some(mut round) = mirror.round.take() else { return };
        let page = state.cuts().export(SUBSCRIBERS[who], &round.cursor, budget).unwrap();
        for record in &page.records {
            if let crate::Record::Extents { object, .. } = record {
                assert!(
                    state.cuts().snapshots_shipping(object.in_cell(state.cell())).contains(&round.snapshot)
                );
            }
        }
        round.received.apply(&page.records);
        if let Some(next) = page.next {
            assert!(next > round.cursor);
            mirror.round = Some(Round { cursor: next, ..round });
        } else {
            assert_eq!(round.received, round.at_cut);
            snapshot::acknowledge(&mut state.tables, SUBSCRIBERS[who], round.snapshot).unwrap();
            *mirror = Mirror { base: Some(round.snapshot), tree: round.received, round: None };
        }
    }

    fn check(&self) {
        let state = &self.world.state;
        assert_eq!(check(state), []);
        for mirror in
            self.mirrors.iter().filter(|it| it.base.is_some_and(|base| !state.cuts().has_changes_since(base)))
        {
            assert_eq!(mirror.tree, Tree::of(state));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

    #[test]
    fn rounds_reproduce_the_namespace_at_their_cuts(
        cell in cells(),
        ops in ops(),
        steps in vec(steps(), 90),
        key_limit in prop_oneof![3 => Just(KEY_LIMIT_DEFAULT), 1 => Just(4)],
    ) {
        let mut world = World::of(cell);
        world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
        let mut source = Source { world, mirrors: Default::default(), key_limit };
        for (op, steps) in ops.iter().zip(&steps) {
            let sessions = CLIENTS.map(|client| source.world.open(client));
            let command = command(&source.world, &sessions, op);
            source.world.run(command);
            if let Op::Create { parent, name, kind: FileKind::File } = *op {
                // Random grants and commits rarely match, so most files start with a chunk.
                let parent = object(&source.world, parent);
                if let Some(file) = source.world.lookup(parent, name).ok().filter(|it| it.size == 0 && name != "a") {
                    crate::tests::snapshot::try_write(&mut source.world, file.inode, 1);
                }
            }
            steps.iter().for_each(|step| source.step(step));
            source.check();
        }
        for who in 0..SUBSCRIBERS.len() {
            source.step(&Step::Export(who, 100, 1000));
            source.step(&Step::Unsubscribe(who));
        }
        source.step(&Step::Merge(usize::MAX));
        source.check();
        prop_assert!(source.world.state.cuts().snapshots().snapshots.is_empty());
    }
}
