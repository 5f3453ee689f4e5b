//! A disk's throughput and latency over the last seconds.

use std::collections::VecDeque;
use std::time::Duration;

use super::ChunkDisk;
use super::meter::{Meter, Operation};

/// The samples that are kept. Housekeeping takes one every second.
const SAMPLES: usize = 11;

/// What a disk has done lately.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Rates {
    pub(crate) read_bytes_per_s: u64,
    pub(crate) written_bytes_per_s: u64,
    /// The mean duration of a read, write or sync; `None` if none has ended.
    pub(crate) latency: Option<Duration>,
}

/// A disk's counters at one time.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at: Duration,
    read_bytes: u64,
    written_bytes: u64,
    calls: u64,
    call_time: Duration,
}

impl Sample {
    fn of(meter: &Meter, at: Duration) -> Self {
        let read_bytes = meter.read_bytes.get();
        let written_bytes = meter.written_bytes.get();
        let mut sample = Self { at, read_bytes, written_bytes, ..Self::default() };
        for operation in [Operation::Write, Operation::Sync, Operation::Read] {
            let (calls, time) = meter.calls(operation);
            sample.calls += calls;
            sample.call_time += time;
        }
        sample
    }
}

/// The latest samples of one disk, oldest first.
#[derive(Debug, Default)]
pub(super) struct Window(VecDeque<Sample>);

impl Window {
    fn add(&mut self, sample: Sample) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    fn rates(&self) -> Rates {
        let Some(first) = self.0.front() else { return Rates::default() };
        let Some(last) = self.0.back() else { return Rates::default() };
        let millis = last.at.saturating_sub(first.at).as_millis().max(1) as u64;
        let calls = u32::try_from(last.calls - first.calls).unwrap_or(u32::MAX);
        Rates {
            read_bytes_per_s: (last.read_bytes - first.read_bytes) * 1000 / millis,
            written_bytes_per_s: (last.written_bytes - first.written_bytes) * 1000 / millis,
            latency: last.call_time.saturating_sub(first.call_time).checked_div(calls),
        }
    }
}

impl ChunkDisk {
    /// Samples the disk's counters. Call every second.
    pub(super) fn sample_rates(&self, now: Duration) {
        self.window.lock().add(Sample::of(self.meter(), now));
    }

    /// Returns the disk's rates. They are zero while it is out of service.
    pub(crate) fn rates(&self) -> Rates {
        if self.failed() { Rates::default() } else { self.window.lock().rates() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_last_ten_seconds() {
        let mut window = Window::default();
        let mut rates_after = |seconds: std::ops::RangeInclusive<u64>| {
            for second in seconds {
                let busy_seconds = second.min(20);
                window.add(Sample {
                    at: Duration::from_secs(second),
                    read_bytes: busy_seconds * 100,
                    written_bytes: busy_seconds * 3000,
                    calls: busy_seconds * 50,
                    call_time: Duration::from_millis(busy_seconds * 400),
                });
            }
            window.rates()
        };
        let latency = Some(Duration::from_millis(8));
        assert_eq!(rates_after(0..=0), Rates::default());
        assert_eq!(rates_after(1..=20), Rates { read_bytes_per_s: 100, written_bytes_per_s: 3000, latency });
        assert_eq!(rates_after(21..=25), Rates { read_bytes_per_s: 50, written_bytes_per_s: 1500, latency });
        assert_eq!(rates_after(26..=30), Rates::default());
    }
}
