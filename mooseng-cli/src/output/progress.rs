//! The progress line of long work: how much is done, at what rate, and how long the rest will take.

use std::collections::VecDeque;
use std::io::IsTerminal as _;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressState, ProgressStyle};
use parking_lot::Mutex;

use super::escape::printable;

/// Shorter work shows no progress.
const DELAY: Duration = Duration::from_secs(1);
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// The rate is the average over this time.
const WINDOW: Duration = Duration::from_secs(30);

/// All progress lines on standard error.
static LINES: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Runs `print` while no progress line is on the screen.
pub(super) fn suspend(print: impl FnOnce()) {
    if Progress::is_shown() { LINES.suspend(print) } else { print() }
}

/// A progress line, which is erased on drop.
#[derive(Debug)]
pub(crate) struct Progress {
    bar: ProgressBar,
    /// The thread that redraws the line shares this.
    text: Arc<Mutex<Text>>,
    unit: &'static str,
    started: Instant,
    rate: Rate,
}

#[derive(Debug)]
struct Text {
    label: String,
    figures: String,
}

impl Progress {
    /// Whether standard error is a terminal.
    pub(crate) fn is_shown() -> bool {
        static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| std::io::stderr().is_terminal());
        *IS_TERMINAL
    }

    /// Starts a line that shows the label and the elapsed time. `unit` names what [`Self::update`] counts.
    pub(crate) fn new(label: &str, unit: &'static str) -> Self {
        let text = Arc::new(Mutex::new(Text { label: printable(label), figures: String::new() }));
        let mut bar = ProgressBar::hidden();
        if Self::is_shown() {
            bar = LINES.add(bar.with_style(style(Arc::clone(&text))));
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        Self { bar, text, unit, started: Instant::now(), rate: Rate::default() }
    }

    pub(crate) fn set_label(&self, label: &str) {
        self.text.lock().label = printable(label);
    }

    /// Shows the rate, and the time left if the total is known.
    pub(crate) fn update(&mut self, done: u64, total: Option<u64>) {
        if !Self::is_shown() {
            return;
        }
        let is_sampled = self.rate.record(self.started.elapsed(), done);
        if is_sampled {
            let figures = describe(done, total, self.rate.per_second(), self.unit);
            self.text.lock().figures = figures;
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
        LINES.remove(&self.bar);
    }
}

/// The line stays empty until [`DELAY`] has passed, and an empty line is not drawn.
fn style(text: Arc<Mutex<Text>>) -> ProgressStyle {
    let render = move |state: &ProgressState, line: &mut dyn std::fmt::Write| {
        if state.elapsed() >= DELAY {
            let Text { label, figures } = &*text.lock();
            write!(line, "[{}] {label}{figures}", duration(state.elapsed())).unwrap_or_default();
        }
    };
    let style = ProgressStyle::with_template("{line}");
    style.unwrap_or_else(|_| ProgressStyle::default_spinner()).with_key("line", render)
}

/// Samples of the count, at most one per redraw.
#[derive(Debug, Default)]
struct Rate(VecDeque<(Duration, u64)>);

impl Rate {
    /// Returns whether the sample was taken.
    fn record(&mut self, now: Duration, done: u64) -> bool {
        match self.0.back() {
            Some((at, _)) if now < *at + REDRAW_INTERVAL => return false,
            // The work has started again.
            Some((_, before)) if done < *before => self.0.clear(),
            _ => {}
        }
        // The last sample before the window stays, so that the samples span all of it.
        while self.0.get(1).is_some_and(|(at, _)| *at + WINDOW < now) {
            self.0.pop_front();
        }
        self.0.push_back((now, done));
        true
    }

    fn per_second(&self) -> Option<f64> {
        let (begin, first) = self.0.front()?;
        let (end, last) = self.0.back()?;
        (end > begin).then(|| (last - first) as f64 / (*end - *begin).as_secs_f64())
    }
}

fn describe(done: u64, total: Option<u64>, rate: Option<f64>, unit: &str) -> String {
    let count = match total {
        Some(total) => format!("{done} of {}", total.max(done)),
        None => done.to_string(),
    };
    let Some(rate) = rate else { return format!(": {count} {unit}") };
    let left = |total: u64| Duration::try_from_secs_f64((total.saturating_sub(done) as f64 / rate).ceil());
    let eta = match total.map(left) {
        Some(Ok(left)) => format!(", ETA {}", duration(left)),
        Some(Err(_)) => ", ETA unknown".to_owned(),
        None => String::new(),
    };
    // A rate below 10 gets one decimal.
    format!(": {count} {unit}, {rate:.*}/s{eta}", usize::from(rate < 10.0))
}

/// Formats a duration with its two largest units: 3m 10s.
pub(crate) fn duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds @ ..86_400 => format!("{}h {}m", seconds / 3600, seconds % 3600 / 60),
        seconds => format!("{}d {}h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_rate_and_time_left() {
        assert_eq!(describe(0, Some(100), None, "copies"), ": 0 of 100 copies");
        assert_eq!(describe(40, Some(800), Some(4.0), "copies"), ": 40 of 800 copies, 4.0/s, ETA 3m 10s");
        assert_eq!(describe(40, Some(100), Some(0.0), "copies"), ": 40 of 100 copies, 0.0/s, ETA unknown");
        assert_eq!(describe(40, None, Some(20.0), "files"), ": 40 files, 20/s");
    }

    #[test]
    fn rate_follows_recent_samples() {
        let mut rate = Rate::default();
        for second in 0..200 {
            rate.record(Duration::from_secs(second), second.saturating_sub(100) * 7);
        }
        assert_eq!(rate.per_second(), Some(7.0));
        assert!(rate.0.len() < 40);
        rate.record(Duration::from_secs(200), 0);
        assert_eq!(rate.per_second(), None);
    }
}
