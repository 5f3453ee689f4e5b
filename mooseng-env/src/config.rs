//! The loader of all TOML files. An error is one line that gives the file, the problem and a remedy.
//!
//! The loader takes values as people write them: with units, with or without quotes, in any letter case. The caller
//! validates their meaning.

mod check;
mod further;
mod lenient;
#[cfg(test)]
mod tests;
mod unit;

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, FormatVersions};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::check::{
    address, advertise, check_directory, check_local, cluster_id, listen_address, masters,
    warn_if_unreachable, warn_of_unknown_hosts,
};
pub use self::further::FurtherAddresses;
use self::lenient::Keys;
pub use self::lenient::{Spanned, keys};
use self::unit::Unit;
#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::levels;

/// The size limit of a file: ample for 256 classes or 256 disks, and parsed in milliseconds.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// A one-line configuration error, which only an operator can fix.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ConfigError {
    /// The text is not TOML, or has an unknown key or a value of the wrong type.
    Syntax {
        /// The line, counted from 1.
        line: usize,
        /// What is wrong.
        problem: String,
    },
    /// A setting has an invalid value.
    Value {
        /// The setting.
        key: &'static str,
        /// What is wrong, and what would be right.
        problem: String,
    },
    /// Any other problem.
    Other {
        /// What is wrong.
        wrong: String,
        /// What to do about it.
        remedy: String,
    },
    /// A problem with a file or its content.
    InFile {
        /// The file.
        file: PathBuf,
        /// The problem.
        error: Box<Self>,
    },
}

impl ConfigError {
    /// `wrong` is what is wrong, `remedy` what to do about it.
    #[must_use]
    pub fn new(wrong: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Other { wrong: wrong.into(), remedy: remedy.into() }
    }

    /// Creates the error for an invalid value: its key, and what it must be.
    #[must_use]
    pub fn value(key: &'static str, problem: impl Into<String>) -> Self {
        Self::Value { key, problem: problem.into() }
    }

    /// Attributes the error to `file`, unless it already names one.
    #[must_use]
    pub fn in_file(self, file: &Path) -> Self {
        match self {
            Self::InFile { .. } => self,
            error => Self::InFile { file: file.to_owned(), error: Box::new(error) },
        }
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Syntax { line, problem } if problem.contains("missing field") => {
                format!("line {line}: {problem}: add the key")
            }
            Self::Syntax { line, problem } => format!("line {line}: {problem}: correct it or remove the key"),
            Self::Value { key, problem } => format!("{key}: {problem}"),
            Self::Other { wrong, remedy } => format!("{wrong}: {remedy}"),
            Self::InFile { file, error } => return write!(f, "{}: {error}", file.display()),
        };
        f.write_str(&crate::excerpt::message(&text))
    }
}

/// Reads the file at `path` and gives its text to `parse`.
pub fn load<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, ConfigError>) -> Result<T, ConfigError> {
    let text = crate::text::read(path, FILE_BYTES_MAX)
        .map_err(|error| ConfigError::new(error.to_string(), "name a readable text file"));
    text.and_then(|text| parse(&text)).map_err(|error| error.in_file(path))
}

/// Parses TOML text into a struct; the error names the line.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    parse_with(text, &[])
}

/// As [`parse`], with keys and values from the command line that replace those in the text. The last one wins.
pub fn parse_with<T: DeserializeOwned>(text: &str, overrides: &[(String, String)]) -> Result<T, ConfigError> {
    parse_keys(text, overrides, Keys::Except(&[]))
}

/// As [`parse`], without some keys that another type reads.
#[doc(hidden)]
pub fn parse_except<T: DeserializeOwned>(
    text: &str,
    keys: &'static [&'static str],
) -> Result<T, ConfigError> {
    parse_keys(text, &[], Keys::Except(keys))
}

fn parse_keys<T: DeserializeOwned>(
    text: &str,
    overrides: &[(String, String)],
    keys: Keys,
) -> Result<T, ConfigError> {
    lenient::parse(text, overrides, keys).map_err(|error| {
        let problem = error.problem.replace(char::is_control, " ");
        if error.at.is_some_and(|at| at > text.len()) {
            return ConfigError::new(problem, "correct or remove the option");
        }
        let before = text.get(..error.at.unwrap_or(0)).unwrap_or(text);
        let line = 1 + before.matches('\n').count();
        // Word processors and web pages put these in, and they look right.
        let lookalike = text.lines().nth(line - 1).and_then(|line| {
            line.split('#')
                .next()?
                .chars()
                .find(|c| matches!(c, '\u{a0}' | '\u{200b}' | '\u{2018}'..='\u{201f}'))
        });
        let hint = match lookalike {
            Some(c) => {
                format!(" (the line has U+{:04X}; type plain quotes and spaces)", u32::from(c))
            }
            None => String::new(),
        };
        ConfigError::Syntax { line, problem: problem + &hint }
    })
}

/// Formats a configuration as a file that gives the same values, with one key on each line.
#[must_use]
pub fn show(config: &impl Serialize) -> String {
    let table = match toml::Table::try_from(config) {
        Ok(table) => table,
        Err(error) => return format!("# the values cannot be written as TOML: {error}\n"),
    };
    let mut text = String::new();
    for (key, value) in &table {
        let number =
            value.as_integer().and_then(|number| u64::try_from(number).ok()).filter(|number| *number > 0);
        let quantity = number.zip(Unit::of(key)).and_then(|(number, (_, unit))| unit.show(number));
        let comment = match quantity {
            Some(quantity) => format!("  # {quantity}"),
            None => String::new(),
        };
        // Writing to a string cannot fail.
        writeln!(text, "{key} = {value}{comment}").unwrap_or_default();
    }
    text
}

/// Prints [`show`] on standard output, for `--check-config`.
pub fn print(config: &impl Serialize) {
    // The reader may have closed the pipe.
    drop(std::io::stdout().write_all(show(config).as_bytes()));
}

/// Reports a doubtful setting in the log, or on standard error if there is no log yet.
pub fn warn(message: &str) {
    let message = crate::excerpt::message(message);
    if tracing::dispatcher::has_been_set() {
        tracing::warn!("{message}");
    } else {
        drop(writeln!(std::io::stderr(), "warning: {message}"));
    }
}

/// Returns this release's format versions up to `format_version_max`, which a configuration may set to delay an upgrade.
pub fn format_versions(level_max: Option<u16>) -> Result<FormatVersions, ConfigError> {
    let Some(highest) = level_max else { return Ok(SUPPORTED) };
    SUPPORTED
        .up_to(FormatVersion::from_raw(highest))
        .ok_or_else(|| ConfigError::value("format_version_max", format!("this release supports {SUPPORTED}")))
}
