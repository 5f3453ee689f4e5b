//! Rows that cannot be decoded. The state machine cannot continue without them, because it would diverge.

use std::fmt::Display;
use std::sync::OnceLock;

/// Receives the key of a damaged row, its value unless the key itself is at fault, and a description.
pub type Handler = fn(&[u8], Option<&[u8]>, &str);

static HANDLER: OnceLock<Handler> = OnceLock::new();

/// Sets the function that this process calls before it panics on a damaged row. The first one stays.
pub fn set_handler(handler: Handler) {
    HANDLER.get_or_init(|| handler);
}

/// Stops at a damaged row.
#[cold]
pub(crate) fn stop(key: &[u8], value: Option<&[u8]>, error: impl Display) -> ! {
    let why = format!("metadata row {} is damaged: {error}", key.escape_ascii());
    if let Some(handler) = HANDLER.get() {
        handler(key, value, &why);
    }
    panic!("{why}")
}
