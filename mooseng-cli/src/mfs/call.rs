//! The command line of a tool, and its output about each path.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail, ensure};
use lexopt::{Arg, ValueExt as _};
use mooseng_client::FileRequestError;
use rustix::io::Errno;

use super::numbers::Numbers;
use crate::command::file::access::Access;
use crate::command::file::objects::Object;
use crate::{Target, admin, output};

/// The long options of `mfsmount`. No other tool has any, and `parse` recognises `mfsmount` as the only one with `-V`.
const LONG_OPTIONS: [(&str, char); 5] =
    [("help", 'h'), ("version", 'V'), ("meta", 'm'), ("password", 'p'), ("nostdopts", 'n')];

pub(super) struct Call<'a> {
    pub(super) target: &'a Target,
    pub(super) access: Access<'a>,
    /// In their order, with their values.
    pub(super) options: Vec<(char, String)>,
    pub(super) operands: Vec<PathBuf>,
    pub(super) numbers: Numbers,
}

impl<'a> Call<'a> {
    /// Parses the arguments. `known` lists the option letters as for `getopt(3)`: a colon follows one that takes a
    /// value.
    pub(super) fn parse(target: &'a Target, known: &str, args: Vec<OsString>) -> Result<Self> {
        let mut parser = lexopt::Parser::from_iter(args);
        let mut options = Vec::new();
        let mut operands = Vec::new();
        while let Some(arg) = parser.next()? {
            let letter = match arg {
                Arg::Value(operand) => {
                    operands.push(operand.into());
                    continue;
                }
                Arg::Short(letter) => (letter != ':' && known.contains(letter)).then_some(letter),
                Arg::Long(word) => LONG_OPTIONS
                    .iter()
                    .find(|(name, _)| *name == word && known.contains('V'))
                    .map(|(_, letter)| *letter),
            }
            .ok_or_else(|| arg.unexpected())?;
            options.push((
                letter,
                if known.contains(&format!("{letter}:")) { parser.value()?.string()? } else { String::new() },
            ));
        }
        let numbers = Numbers::choose(
            options.iter().map(|(letter, _)| *letter),
            &std::env::var("MFSHRFORMAT").unwrap_or_default(),
        );
        Ok(Self { target, access: Access::new(target), options, operands, numbers })
    }

    pub(super) fn value(&self, letter: char) -> Option<&str> {
        self.options.iter().rfind(|(given, _)| *given == letter).map(|(_, value)| value.as_str())
    }

    pub(super) fn has(&self, letter: char) -> bool {
        self.value(letter).is_some()
    }

    /// Fails if one of these options is given.
    pub(super) fn refuse(&self, letters: &str, remedy: &str) -> Result<()> {
        match letters.chars().find(|letter| self.has(*letter)) {
            Some(letter) => bail!("MooseNG does not support -{letter}: {remedy}"),
            None => Ok(()),
        }
    }
}

/// Prints a line about a path. Scripts get its bytes, as from MooseFS; a terminal gets no control characters.
pub(super) fn print(before: &str, path: &Path, after: &str) {
    if io::stdout().is_terminal() {
        return output::line(&format!("{before}{}{after}", output::path(path)));
    }
    // The reader may have closed the pipe, so an error is ignored.
    io::stdout()
        .write_all(&[before.as_bytes(), path.as_os_str().as_bytes(), after.as_bytes(), b"\n"].concat())
        .ok();
}

pub(super) fn require(is_met: bool, errno: Errno) -> Result<()> {
    if is_met { Ok(()) } else { Err(io::Error::from(errno).into()) }
}

fn errno(error: &anyhow::Error) -> Option<Errno> {
    match crate::exit::cause(error) {
        Some(FileRequestError::NotOwner | FileRequestError::Confined) => Some(Errno::PERM),
        Some(FileRequestError::Io(error)) => Errno::from_io_error(error),
        _ => crate::exit::cause(error).and_then(Errno::from_io_error),
    }
}

fn strerror(errno: Errno) -> String {
    errno.to_string().split(" (os error").next().unwrap_or_default().into()
}

/// Describes an error on one line, in the words of MooseFS where it has any.
pub(super) fn describe(error: &anyhow::Error) -> String {
    match errno(error) {
        Some(Errno::DQUOT) => "Quota exceeded".into(),
        Some(errno) => strerror(errno),
        None => output::printable(&error.root_cause().to_string()),
    }
}

/// Describes the failure to find a path.
pub(super) fn describe_lookup(error: &io::Error) -> String {
    let names = [
        (Errno::NOENT, "ENOENT"),
        (Errno::ACCESS, "EACCES"),
        (Errno::NOTDIR, "ENOTDIR"),
        (Errno::LOOP, "ELOOP"),
    ];
    match names.iter().find(|(errno, _)| Some(*errno) == Errno::from_io_error(error)) {
        Some((errno, name)) => format!("{name} ({})", strerror(*errno)),
        None => error.to_string(),
    }
}

/// Finds a file or directory, through symbolic links.
pub(super) fn find(path: &Path) -> Result<Object> {
    let whole = std::path::absolute(path)?;
    let real = path
        .canonicalize()
        .map_err(|error| anyhow!("realpath error on ({}): {}", whole.display(), describe_lookup(&error)))?;
    ensure!(admin::is_on_mount(&real), "not MFS object");
    let object = Object::exactly_at(&real)?;
    require(object.stat.is_file() || object.stat.is_dir(), Errno::PERM).map(|()| object)
}

/// Acts on each path, and goes on after an error.
pub(super) fn each(paths: &[PathBuf], act: impl Fn(&Path, &Object) -> Result<()>) -> Result<ExitCode> {
    ensure!(!paths.is_empty(), "a path is missing");
    let mut code = ExitCode::SUCCESS;
    for path in paths {
        if let Err(error) = find(path).and_then(|object| act(path, &object)) {
            print("", path, &format!(": {}", describe(&error)));
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Prints `PATH:` and an answer for each path.
pub(super) fn answer(paths: &[PathBuf], ask: impl Fn(&Object) -> Result<String>) -> Result<ExitCode> {
    each(paths, |path, object| ask(object).map(|text| print("", path, &format!(":{text}"))))
}
