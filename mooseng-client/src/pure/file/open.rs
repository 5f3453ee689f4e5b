//! Close-to-open consistency: an open must see what other clients closed before it. Pure.

use std::time::Duration;

use super::write::flush::gave_up;
use super::{File, Operation, Step};

/// Waits until no local change is in flight. The attributes that an open received may reflect that change, or another
/// client's, which the open must see.
#[derive(Debug)]
pub struct AwaitChange {
    until: Duration,
}

impl AwaitChange {
    /// To be run after [`File::apply_opened`].
    #[must_use]
    pub fn new(file: &File, now: Duration) -> Self {
        Self { until: now + file.options.patience }
    }
}

impl Operation for AwaitChange {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        match file.changing {
            true if now >= self.until => Step::Done(Err(gave_up("open", file.options.patience))),
            true => Step::Wait(Some(self.until)),
            false => Step::Done(Ok(())),
        }
    }
}
