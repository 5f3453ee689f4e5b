//! Describes what a forced promotion gives up.

use std::time::Duration;

use mooseng_meta::{Cell, MetaState, Source};
use mooseng_protocol::health::Completeness;
use mooseng_protocol::pb;
use mooseng_types::{CellId, size, time};
use prost::Message as _;

use crate::group::{Groups, Now};

const SKIPPED: &str = "the last round skipped some files, so the mirror has no recovery point: its files are from \
                       different times, and some may be missing; if possible, wait for the next round";

/// A mirror's recovery point.
#[derive(Clone, Copy, Debug)]
struct Point {
    source: u32,
    snapshot: u64,
    age_ms: u64,
}

impl Point {
    /// Points from the same source are compared by snapshot number, and only others by age. Age can mislead, because an
    /// idle mirror's logged point grows older although it misses nothing.
    fn is_later_than(self, other: Self) -> bool {
        if self.source == other.source { self.snapshot > other.snapshot } else { self.age_ms < other.age_ms }
    }
}

/// Adds the recovery point, and what is known of the changes after it.
pub(super) fn describe(groups: &Groups, state: &MetaState, now: Now, reply: &mut pb::PromoteReply) {
    let own = state.role();
    let reports = groups.reports();
    let map = groups.root().state().cell_map();
    let point = describe_point(&state.imports().sources(), now, reply);
    // If there is no cut and no note about skipped files, a former primary that awaits its first round has the state of
    // its handover.
    if reply.notes.is_empty() && point.is_none() {
        if own.awaits_base(state.cell())
            && let Some(at) = state.cells().handed_over_at()
        {
            reply.recovery_point_ns = Some(at.raw());
            reply.recovery_point_age_ms = Some(age_ms(at, now));
        } else if !own.is_complete {
            reply.notes.push("this former primary has no round from its successor: it has its own old files, and the changed ones are in lost+found".into());
        }
    }
    let completeness = |cell: CellId| reports.completeness(cell, now.mono);
    describe_data(completeness(state.cell()), reply);
    // `describe_data` withdraws the recovery point of a mirror that lacks data.
    let point = if reply.recovery_point_ns.is_some() { point } else { None };
    let primary = own.role.primary;
    let cells = map.junction_of(state.cell()).into_iter().flat_map(|junction| map.cells_of(junction.id));
    let others = cells
        .filter(|cell| cell.id != state.cell() && cell.id != primary && !completeness(cell.id).is_lacking())
        .flat_map(|cell: &Cell| {
            let waited = reports.age(cell.id, now.mono).unwrap_or_default();
            let encoded = reports.fresh(cell.id, now.mono).into_iter().flat_map(|report| &report.sources);
            let statuses = encoded.filter_map(|encoded| pb::SourceStatus::decode(encoded.clone()).ok());
            statuses.map(move |status| (cell.region.as_str(), status, waited))
        });
    reply.notes.extend(later_mirror(point, others));
    if let (Some(report), Some(age)) = (reports.latest(primary), reports.age(primary, now.mono)) {
        let age = time::show(Duration::from_secs(age.as_secs()));
        let totals = state.totals();
        reply.notes.push(format!(
            "the primary last reported {age} ago, with {} objects and {}; the mirror has {} objects and {}",
            report.inodes,
            size::show(report.used_bytes),
            totals.inodes,
            size::show(totals.used_bytes)
        ));
    }
    if reports.fresh(primary, now.mono).is_some() {
        reply.notes.push("the primary answers: without --force, the promotion loses nothing".into());
    }
    reply.notes.push(
        "later changes will be missing; the old primary accepts writes until it hears of the promotion, and then keeps its changed files in lost+found".into(),
    );
}

fn age_ms(at: mooseng_types::TimeNs, now: Now) -> u64 {
    u64::try_from(now.wall.raw().saturating_sub(at.raw()) / 1_000_000).unwrap_or(0)
}

/// Returns the latest cut of a source that the mirror has in full, and adds it to the reply as the recovery point. If a
/// round has skipped files, the mirror is between two cuts, and a note is added instead.
fn describe_point(sources: &[(CellId, Source)], now: Now, reply: &mut pb::PromoteReply) -> Option<Point> {
    let whole = sources.iter().filter(|(_, source)| !source.is_between_cuts());
    let latest =
        whole.filter_map(|(cell, source)| Some((cell, source.published()?))).max_by_key(|(_, cut)| cut.time);
    let Some((source, cut)) = latest else {
        if sources.iter().any(|(_, source)| source.is_between_cuts()) {
            reply.notes.push(SKIPPED.into());
        }
        return None;
    };
    let age_ms = age_ms(cut.time, now);
    reply.recovery_point_ns = Some(cut.time.raw());
    reply.recovery_point_age_ms = Some(age_ms);
    Some(Point { source: source.raw().into(), snapshot: cut.snapshot, age_ms })
}

/// Warns unless the cell has all its data. Without that, a cut is no recovery point.
fn describe_data(data: Completeness, reply: &mut pb::PromoteReply) {
    if data.is_lacking() {
        reply.recovery_point_ns = None;
        reply.recovery_point_age_ms = None;
        reply.notes.push(format!("the mirror lacks data: {data}; see `mooseng mirror status`"));
    } else if !data.is_complete() {
        reply.notes.push(format!("the mirror may lack data: {data}"));
    }
}

/// Names the mirror with the latest recovery point, if that is later than `own`. Each of `others` is a region, its
/// mirror's status, and the age of that status.
fn later_mirror<'a>(
    own: Option<Point>,
    others: impl Iterator<Item = (&'a str, pb::SourceStatus, Duration)>,
) -> Option<String> {
    let points = others.filter_map(|(region, status, waited)| {
        let age_ms = status.recovery_point_age_ms?.saturating_add(waited.as_millis().try_into().ok()?);
        Some((region, Point { source: status.source, snapshot: status.snapshot, age_ms }))
    });
    let later = points.filter(|(_, point)| own.is_none_or(|own| point.is_later_than(own)));
    let (region, point) =
        later.reduce(|best, entry| if entry.1.is_later_than(best.1) { entry } else { best })?;
    let age = time::show(Duration::from_secs(point.age_ms.div_ceil(1000)));
    Some(format!(
        "the mirror in {region} has a later recovery point ({age} ago), which this promotion discards: to lose less, use --region {region}"
    ))
}

#[cfg(test)]
mod tests {
    use mooseng_meta::SourceCut;
    use mooseng_types::TimeNs;

    use super::*;

    #[test]
    fn lost_chunks_void_the_recovery_point() {
        let describe = |data| {
            let mut reply = pb::PromoteReply { recovery_point_ns: Some(1), ..Default::default() };
            describe_data(data, &mut reply);
            (reply.recovery_point_ns, reply.notes.len())
        };
        let all =
            [Completeness::Complete, Completeness::Unknown, Completeness::Lacking { chunks: 4, files: 0 }];
        assert_eq!(all.map(describe), [(Some(1), 0), (Some(1), 1), (None, 1)]);
    }

    #[test]
    fn latest_other_mirror_is_named_only_if_it_is_ahead() {
        let own = Some(Point { source: 2, snapshot: 7, age_ms: 60_000 });
        let other = |region, source, snapshot, recovery_point_age_ms| {
            let status = pb::SourceStatus { source, snapshot, recovery_point_age_ms, ..Default::default() };
            (region, status, Duration::from_secs(1))
        };
        let same = other("a", 2, 7, Some(1000));
        let empty = other("b", 2, 0, None);
        assert_eq!(later_mirror(own, [same.clone(), empty.clone()].into_iter()), None);
        assert!(later_mirror(None, [empty, same].into_iter()).unwrap().ends_with("--region a"));
        let ahead =
            [other("c", 2, 8, Some(9000)), other("d", 2, 9, Some(4000)), other("e", 3, 99, Some(70_000))];
        assert!(
            later_mirror(own, ahead.into_iter())
                .unwrap()
                .starts_with("the mirror in d has a later recovery point (5s")
        );
    }

    #[test]
    fn skipped_record_replaces_the_recovery_point_with_a_note() {
        let now = Now { mono: Duration::ZERO, wall: TimeNs::from_raw(3_000_000) };
        let describe = |source| {
            let mut reply = pb::PromoteReply::default();
            describe_point(&[(CellId::from_raw(2), source)], now, &mut reply);
            (reply.recovery_point_age_ms, reply.notes)
        };
        let installed = Some(SourceCut { epoch: 1, snapshot: 1, time: TimeNs::from_raw(0) });
        assert_eq!(describe(Source { installed, ..Source::default() }), (Some(3), vec![]));
        assert_eq!(
            describe(Source { has_skipped: true, ..Source::default() }),
            (None, vec![SKIPPED.to_owned()])
        );
    }
}
