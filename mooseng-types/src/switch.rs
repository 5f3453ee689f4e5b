//! Parses the values of settings that are on or off.

/// Parses `on`, `true`, `yes` or `1`, and their opposites, in any letter case.
#[must_use]
pub fn parse(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}
