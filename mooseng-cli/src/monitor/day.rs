//! The peaks of the last day, in bounded memory; pure.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Serialize;

use super::load::Requests;
use super::sampler::Point;

/// How long the peaks are kept.
pub(crate) const DAY: Duration = Duration::from_hours(24);
/// The period of one stored point. A day has 8640, which take 2 MB.
const STEP_MS: u64 = 10_000;
/// The steps into which a range is divided: about one for each pixel of a chart.
const STEPS_MAX: u64 = 360;

/// The highest value of each figure in each step of a range. A step without samples has no point.
#[derive(Debug, Serialize)]
pub(crate) struct Peaks {
    schema: u32,
    from_unix_ms: u64,
    to_unix_ms: u64,
    step_ms: u64,
    /// Each has the time at which its step begins.
    peaks: VecDeque<Point>,
}

/// The peaks of each [`STEP_MS`], the oldest first.
#[derive(Debug, Default)]
pub(super) struct Day(VecDeque<Point>);

impl Day {
    pub(super) fn record(&mut self, point: Point) {
        // Drops the points in the future, which exist if the clock was set back, and then those older than a day.
        while self.0.pop_back_if(|last| last.unix_ms > point.unix_ms).is_some() {}
        while self.0.pop_front_if(|first| first.unix_ms + milliseconds(DAY) <= point.unix_ms).is_some() {}
        add(&mut self.0, point, STEP_MS);
    }

    pub(super) fn peaks(&self, to_unix_ms: u64, range: Duration) -> Peaks {
        let from_unix_ms = to_unix_ms.saturating_sub(milliseconds(range));
        let step_ms = milliseconds(range).div_ceil(STEPS_MAX).next_multiple_of(STEP_MS).max(STEP_MS);
        let mut peaks = VecDeque::new();
        for point in
            self.0.iter().filter(|peak| peak.unix_ms + STEP_MS > from_unix_ms && peak.unix_ms <= to_unix_ms)
        {
            add(&mut peaks, *point, step_ms);
        }
        Peaks { schema: 1, from_unix_ms, to_unix_ms, step_ms, peaks }
    }
}

fn milliseconds(period: Duration) -> u64 {
    period.as_secs().saturating_mul(1000)
}

/// Appends a point, or merges it into the last one if both are in the same step.
fn add(points: &mut VecDeque<Point>, point: Point, step_ms: u64) {
    let unix_ms = point.unix_ms - point.unix_ms % step_ms;
    let Some(peak) = points.back_mut().filter(|last| last.unix_ms == unix_ms) else {
        points.push_back(Point { unix_ms, ..point });
        return;
    };
    let bytes = &mut peak.throughput;
    let other = point.throughput;
    bytes.read_bytes_per_s = bytes.read_bytes_per_s.max(other.read_bytes_per_s);
    bytes.written_bytes_per_s = bytes.written_bytes_per_s.max(other.written_bytes_per_s);
    peak.metadata = higher(peak.metadata, point.metadata);
    peak.read = higher(peak.read, point.read);
    peak.write = higher(peak.write, point.write);
    peak.sync = higher(peak.sync, point.sync);
}

fn higher(one: Requests, other: Requests) -> Requests {
    Requests {
        per_s: one.per_s.into_iter().chain(other.per_s).reduce(f64::max),
        p50_us: one.p50_us.max(other.p50_us),
        p99_us: one.p99_us.max(other.p99_us),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u64 = DAY.as_secs();

    fn point(seconds: u64, p99_us: Option<u64>) -> Point {
        Point {
            unix_ms: 1000 * seconds,
            sync: Requests { p99_us, ..Requests::default() },
            ..Point::default()
        }
    }

    #[test]
    fn day_is_bounded_and_keeps_a_single_slow_sample() {
        let mut day = Day::default();
        let spike = 2 * DAY_S + 1234;
        for seconds in (0..3 * DAY_S).step_by(2) {
            day.record(point(
                seconds,
                if seconds == spike { Some(900) } else { (seconds % 4 == 0).then_some(5) },
            ));
        }
        assert_eq!(day.0.len(), 8640);
        let Peaks { step_ms, peaks, .. } = day.peaks(3000 * DAY_S, DAY);
        assert_eq!((step_ms, peaks.len()), (240_000, 360));
        let unusual: Vec<_> = peaks
            .iter()
            .filter(|peak| peak.sync.p99_us != Some(5))
            .map(|peak| (peak.unix_ms, peak.sync.p99_us))
            .collect();
        assert_eq!(unusual, [(1000 * (2 * DAY_S + 1200), Some(900))]);
        let hour = day.peaks(3000 * DAY_S, Duration::from_hours(1));
        assert_eq!((hour.step_ms, hour.peaks.len()), (STEP_MS, 360));
    }

    #[test]
    fn gaps_stay_and_a_clock_that_is_set_back_keeps_the_order() {
        let mut day = Day::default();
        for seconds in [1, 500, 900, 615] {
            day.record(point(seconds, None));
        }
        let times: Vec<u64> =
            day.peaks(620_000, Duration::from_hours(1)).peaks.iter().map(|peak| peak.unix_ms).collect();
        assert_eq!(times, [0, 500_000, 610_000]);
    }
}
