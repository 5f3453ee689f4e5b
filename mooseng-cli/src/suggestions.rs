//! Tests that the commands in messages, help texts and the manual parse.
//!
//! A message gives a whole command, with metavariables in capitals: `mooseng disk add DIR`. The command is in backticks,
//! or ends the message. Prose may name a command without its arguments.

mod extract;

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, FromArgMatches as _};

use self::extract::Suggestion;
use crate::Cli;

/// How much of a command a text must give.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Form {
    /// It is meant to be typed.
    Whole,
    /// It names a command or an option, and may omit arguments.
    Name,
}

/// The messages that name a command without suggesting it, by the end of their file's path.
const NAMES: &[(&str, &str)] = &[
    ("command/link.rs", "mooseng up --regions"),
    ("up/links.rs", "mooseng link"),
    ("server/metrics.rs", "mooseng lock break"),
];

/// The starts of other texts with the program's name, such as the first lines of files.
const NOT_COMMANDS: &[&str] = &[
    "mooseng chunks, format",
    "mooseng disks, format",
    "mooseng master, format",
    "mooseng scrub, format",
    "mooseng command",
    "mooseng executable",
    // These take the whole command from their callers. `help` tests its examples, and `from_tabs` finds the others.
    "mooseng {line}",
    "mooseng {command}",
];

/// The file in which the web view's tabs pass a `{command}`.
const TAB_COMMANDS: &str = "web/tabs/lists.rs";

/// The values of the metavariables that cannot be a number. Later rows apply first.
const VALUES: &[(&str, &str)] = &[
    ("ROLE", "client"),
    ("TIME", "100ms"),
    ("SHELL", "bash"),
    ("ADDR", "host"),
    ("alice", "root"),
    ("daemon ROLE", "daemon master"),
    ("set-address NAME", "set-address host"),
    ("set-masters {own}", "set-masters host"),
    ("set-masters {master}", "set-masters host"),
    ("USER", "root"),
    ("{role}", "client"),
    ("{roles}", "client"),
    ("{key}", "client"),
    ("{setting}", "balance on"),
    ("{force}", " --force"),
    ("client{export}", "client --export EXPORT"),
    ("{role}{export}", "client --export EXPORT"),
    ("--${it.condition}", "--missing"),
];

/// Replaces each metavariable, `WORD` or `{field}`, with a value. Most arguments accept `1`.
fn fill(command: &str) -> String {
    let mut filled = command.to_owned();
    for (metavariable, value) in VALUES.iter().rev() {
        filled = filled.replace(metavariable, value);
    }
    while let Some((before, rest)) = filled.split_once('{')
        && let Some((_, after)) = rest.split_once('}')
    {
        filled = format!("{}1{after}", before.trim_end_matches('$'));
    }
    filled
}

/// Parses a command as the program does.
fn check(command: &str, form: Form) -> Result<(), String> {
    let mut words = extract::words(&fill(command));
    for word in &mut words {
        if word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_uppercase()) {
            *word = "1".into();
        }
    }
    let error = match Cli::command()
        .try_get_matches_from(words)
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) if cli.target.cell.is_some() && !cli.command.takes_cell() => {
            return Err("--cell does not apply".into());
        }
        Ok(_) => return Ok(()),
        Err(error) => error,
    };
    let is_incomplete = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => return Ok(()),
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        // clap reports an option without its value as one with an empty, invalid value.
        ErrorKind::InvalidValue => {
            error.get(ContextKind::InvalidValue) == Some(&ContextValue::String(String::new()))
        }
        _ => false,
    };
    if is_incomplete && form == Form::Name {
        return Ok(());
    }
    Err(error.to_string().lines().take(2).collect::<Vec<_>>().join(" "))
}

/// Checks the commands of one text, and returns a line for each wrong one.
fn faults(place: &str, suggestions: &[Suggestion]) -> Vec<String> {
    let mut faults = Vec::new();
    for Suggestion { command, form } in suggestions {
        let is_name = NAMES.iter().any(|(file, name)| place.ends_with(file) && name == command);
        if let Err(error) = check(command, if is_name { Form::Name } else { *form }) {
            faults.push(format!("{place}: `{command}`: {error}"));
        }
    }
    faults
}

/// Returns the files below a directory, without those of tests.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap();
        let is_test = stem == "tests" && path.extension().is_none_or(|extension| extension == "rs");
        if is_test || stem == "suggestions" {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found
}

/// The root of the repository. A published crate has no other crates or manual beside it.
fn checkout() -> Option<&'static Path> {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().filter(|root| root.join("ARCHITECTURE.md").exists())
}

/// Checks the commands in these files, which must have at least `count_min`, or else the extraction is broken.
fn assert_parse(paths: &[PathBuf], count_min: usize) {
    let mut all_faults = Vec::new();
    let mut count = 0;
    for path in paths {
        let read = || fs::read_to_string(path).unwrap();
        let suggestions = match path.extension().and_then(|extension| extension.to_str()) {
            Some("rs") if path.ends_with(TAB_COMMANDS) => {
                [extract::from_source(&read()), extract::from_tabs(&read())].concat()
            }
            Some("rs" | "js" | "html") => extract::from_source(&read()),
            Some("md" | "yml" | "yaml" | "json" | "proto") => extract::from_prose(&read()),
            _ => continue,
        };
        count += suggestions.len();
        all_faults.extend(faults(&path.to_string_lossy(), &suggestions));
    }
    assert!(all_faults.is_empty(), "{} wrong commands:\n{}", all_faults.len(), all_faults.join("\n"));
    assert!(count >= count_min, "only {count} commands were found");
}

#[test]
fn commands_in_messages_parse() {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = files(&own.join("web"));
    let Some(root) = checkout() else {
        paths.extend(files(&own.join("src")));
        return assert_parse(&paths, 150);
    };
    for entry in fs::read_dir(root).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with("mooseng-") {
            paths.extend(files(&entry.path().join("src")));
            paths.extend(files(&entry.path().join("proto")));
        }
    }
    paths.extend(files(&root.join("contrib")));
    assert_parse(&paths, 350);
}

#[test]
fn commands_in_the_manual_parse() {
    let Some(root) = checkout() else { return };
    let mut paths = files(&root.join("docs"));
    paths.extend(["README.md", "SECURITY.md"].map(|name| root.join(name)));
    assert_parse(&paths, 300);
}

#[test]
fn commands_in_help_texts_parse() {
    let mut commands = vec![Cli::command()];
    commands.extend(crate::programs::commands());
    let mut texts = Vec::new();
    while let Some(command) = commands.pop() {
        let own = [command.get_about(), command.get_long_about(), command.get_after_help()];
        let of_arguments =
            command.get_arguments().flat_map(|argument| [argument.get_help(), argument.get_long_help()]);
        texts.extend(own.into_iter().chain(of_arguments).flatten().map(ToString::to_string));
        commands.extend(command.get_subcommands().cloned());
    }
    let suggestions = extract::from_prose(&texts.join("\n"));
    assert_eq!(faults("help", &suggestions), [""; 0]);
    assert!(suggestions.len() >= 10, "{suggestions:?}");
}

#[test]
fn wrong_commands_are_found() {
    for message in [
        r#""run `mooseng join --renew`""#,
        r#""run `mooseng join {token} \
            --again`""#,
        r#""see mooseng sessions list""#,
        r#""run mooseng cluster upgrade first""#,
        r#""run `mooseng cert issue NAME --role master --output FILE`""#,
        r#""run `mooseng --cell {number} server list`""#,
    ] {
        assert_eq!(faults("test", &extract::from_source(message)).len(), 1, "{message}");
    }
    for (text, count) in [
        ("`mooseng join --renew`", 0),
        ("`mooseng join --again`", 1),
        ("```sh\nmooseng join --renew\n```", 1),
    ] {
        assert_eq!(faults("test", &extract::from_prose(text)).len(), count, "{text}");
    }
}
