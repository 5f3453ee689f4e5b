//! Parses TOML configuration files into structs. An error is one line that gives the file, the problem and a remedy.
//!
//! The caller validates the meaning of the values.

use std::fmt;
use std::path::{Path, PathBuf};

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, FormatVersions};
use serde::de::DeserializeOwned;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::levels;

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
        match self {
            Self::Syntax { line, problem } => {
                write!(f, "line {line}: {problem}: correct it or remove the key")
            }
            Self::Value { key, problem } => write!(f, "{key}: {problem}"),
            Self::Other { wrong, remedy } => write!(f, "{wrong}: {remedy}"),
            Self::InFile { file, error } => write!(f, "{}: {error}", file.display()),
        }
    }
}

/// Reads the file at `path` and gives its text to `parse`.
pub fn load<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, ConfigError>) -> Result<T, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| ConfigError::new(error.to_string(), "name a readable file with --config"));
    text.and_then(|text| parse(&text)).map_err(|error| error.in_file(path))
}

/// Parses TOML text into a struct; the error names the line.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    toml::from_str(text).map_err(|error| {
        let line = error.span().map_or(1, |span| 1 + text[..span.start].matches('\n').count());
        ConfigError::Syntax { line, problem: error.message().replace('\n', " ") }
    })
}

/// Returns this release's format versions up to `format_version_max`, which a configuration may set to delay an upgrade.
pub fn format_versions(level_max: Option<u16>) -> Result<FormatVersions, ConfigError> {
    let Some(highest) = level_max else { return Ok(SUPPORTED) };
    SUPPORTED
        .up_to(FormatVersion::from_raw(highest))
        .ok_or_else(|| ConfigError::value("format_version_max", format!("this release supports {SUPPORTED}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Settings {
        copies: u8,
    }

    fn error_of(bytes: &[u8]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, bytes).unwrap();
        let message = load(&path, parse::<Settings>).unwrap_err().to_string();
        assert!(!message.contains('\n'), "{message}");
        message.strip_prefix(&format!("{}: ", path.display())).expect("the file is named first").to_owned()
    }

    #[test]
    fn file_parses_into_struct() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, "# two\ncopies = 2\n").unwrap();
        assert_eq!(load(&path, parse::<Settings>).unwrap().copies, 2);
    }

    #[test]
    fn error_names_file_line_and_remedy() {
        let unknown = error_of(b"copies = 2\n\nkopies = 3");
        assert!(unknown.starts_with("line 3: unknown field `kopies`"), "{unknown}");
        assert!(unknown.ends_with(": correct it or remove the key"), "{unknown}");
        assert!(error_of(b"copies = 'two'").starts_with("line 1: invalid type"));
        assert!(error_of(b"\0\0 = [").starts_with("line 1: "));
        assert!(error_of(b"\xff\xfe").ends_with("UTF-8: name a readable file with --config"));
    }

    #[test]
    fn unreadable_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for path in [dir.path().to_owned(), dir.path().join("absent.toml")] {
            let message = load(&path, parse::<Settings>).unwrap_err().to_string();
            assert!(message.starts_with(&format!("{}: ", path.display())), "{message}");
            assert!(message.ends_with("name a readable file with --config"), "{message}");
        }
    }

    #[test]
    fn nested_file_error_keeps_inner_name() {
        let inner = ConfigError::value("copies", "give 1 to 9").in_file(Path::new("/inner"));
        let outer = inner.in_file(Path::new("/outer"));
        assert_eq!(outer.to_string(), "/inner: copies: give 1 to 9");
    }

    #[test]
    fn level_max_caps_supported_versions() {
        assert_eq!(format_versions(None), Ok(SUPPORTED));
        assert_eq!(format_versions(Some(1)).unwrap().highest(), FormatVersion::FIRST);
        assert_eq!(format_versions(Some(SUPPORTED.highest().raw())), Ok(SUPPORTED));
        assert!(format_versions(Some(0)).unwrap_err().to_string().contains("format_version_max"));
    }
}
