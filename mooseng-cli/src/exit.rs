//! The exit codes of all commands, and how a command's error is reported. `docs/cli.md` has the same table.

use std::ffi::OsString;
use std::fmt;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use mooseng_env::excerpt;
use serde::Serialize;

use crate::output;

/// Whether the command line has `--json`.
static WANTS_JSON: AtomicBool = AtomicBool::new(false);

/// How a command ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Exit {
    Done = 0,
    /// The command failed or was refused, or a check found a problem.
    Failed = 1,
    /// The command line or a configuration file is invalid.
    Usage = 2,
    /// The masters have no leader, or none of them is reachable.
    NoLeader = 3,
    /// The cluster's health has warnings.
    Warnings = 4,
    /// The cluster's health has errors.
    Errors = 5,
    /// Ctrl-C ended a wait.
    Interrupted = 130,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

impl Exit {
    /// Gives an error this exit code. Context that is added later keeps it.
    pub(crate) fn error(self, error: anyhow::Error) -> anyhow::Error {
        Classified { exit: self, message: format!("{error:#}") }.into()
    }

    /// Returns the exit code of an error.
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        match (cause::<Classified>(error), cause(error)) {
            (Some(classified), _) => classified.exit,
            (None, Some(mooseng_admin::Error::NoLeader(_))) => Self::NoLeader,
            (None, _) => Self::Failed,
        }
    }
}

/// Finds a cause of this type, also inside an error of `mooseng-tree`.
pub(crate) fn cause<E: std::error::Error + Send + Sync + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.downcast_ref().or_else(|| error.downcast_ref::<mooseng_tree::Error>()?.downcast_ref())
}

#[derive(Debug)]
struct Classified {
    exit: Exit,
    message: String,
}

impl fmt::Display for Classified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Classified {}

#[derive(Serialize)]
struct ErrorReport<'a> {
    error: &'a str,
    code: Exit,
    exit_code: u8,
}

/// Parses the command line. Prints the help, the version or the usage error, and then returns the exit code.
pub(crate) fn parse<T: clap::FromArgMatches>(
    mut command: clap::Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<T, ExitCode> {
    let args: Vec<OsString> = args.into_iter().collect();
    let wants_json = args.iter().take_while(|word| *word != "--").any(|word| word == "--json");
    WANTS_JSON.store(wants_json, Ordering::Relaxed);
    let matches = command.try_get_matches_from_mut(&args);
    let parsed =
        matches.and_then(|matches| T::from_arg_matches(&matches).map_err(|error| error.format(&mut command)));
    parsed.map_err(|error| {
        let whole = error.to_string();
        // The error quotes the arguments, so overlong lines are shortened. If an argument has a newline, the whole
        // error becomes one line.
        let has_newline = args.iter().any(|word| word.as_encoded_bytes().contains(&b'\n'));
        let text = if has_newline { excerpt::message(&whole) } else { excerpt::lines(&whole) };
        if error.use_stderr() && text != whole {
            output::note(text.trim_start_matches("error: ").trim_end());
        } else {
            // The reader may have closed the pipe.
            drop(error.print());
        }
        // clap also returns the help and the version as errors, but prints them to standard output.
        if !error.use_stderr() {
            return Exit::Done.into();
        }
        let first_paragraph: Vec<&str> =
            text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
        report(first_paragraph.join(" ").trim_start_matches("error: "), Exit::Usage)
    })
}

/// Reports a command's error, and returns the exit code.
pub(crate) fn finish(done: anyhow::Result<ExitCode>) -> ExitCode {
    done.unwrap_or_else(|error| {
        output::error(&error);
        report(&excerpt::lines(&format!("{error:#}")), Exit::of(&error))
    })
}

/// With `--json`, prints the error object, unless standard output already holds a complete document.
fn report(error: &str, code: Exit) -> ExitCode {
    if WANTS_JSON.load(Ordering::Relaxed) && !output::has_document() {
        // Strings and numbers always serialize.
        drop(output::json_line(&ErrorReport { error, code, exit_code: code as u8 }));
    }
    code.into()
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn code_survives_context() {
        let error = Exit::NoLeader.error(anyhow!("inner").context("middle")).context("outer");
        assert_eq!((Exit::of(&error), format!("{error:#}")), (Exit::NoLeader, "outer: middle: inner".into()));
        let from_library = anyhow!(mooseng_admin::Error::NoLeader(String::new())).context("outer");
        assert_eq!(Exit::of(&from_library), Exit::NoLeader);
        assert_eq!(Exit::of(&anyhow!("other")), Exit::Failed);
    }
}
