//! Finds the `mooseng` commands in source files and in prose.

use super::{Form, NOT_COMMANDS};

const PROGRAM: &str = "mooseng ";

/// A command as a text gives it.
#[derive(Clone, Debug)]
pub(super) struct Suggestion {
    pub(super) command: String,
    pub(super) form: Form,
}

/// Returns the text before each use of the program's name as a word, and the text from there on.
fn occurrences(line: &str) -> impl Iterator<Item = (&str, &str)> {
    line.match_indices(PROGRAM).map(|(at, _)| line.split_at(at)).filter(|(before, rest)| {
        let is_in_word =
            before.ends_with(|letter: char| letter.is_alphanumeric() || "./-_:=".contains(letter));
        let has_command = rest[PROGRAM.len()..].starts_with(|letter| matches!(letter, 'a'..='z' | '-' | '{'));
        has_command && !is_in_word && !NOT_COMMANDS.iter().any(|other| rest.starts_with(other))
    })
}

/// Returns the lines of a text, with those that end in a backslash joined to the next.
fn joined_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for part in text.lines().map(str::trim_start) {
        line += part;
        if line.ends_with('\\') {
            line.pop();
        } else {
            lines.push(std::mem::take(&mut line));
        }
    }
    lines
}

/// Returns the commands in the strings of a Rust, JavaScript or HTML file, without those in comments and tests.
pub(super) fn from_source(text: &str) -> Vec<Suggestion> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let mut found = Vec::new();
    // The hints of `up` have the program's path in a variable.
    for line in joined_lines(&code.replace("{mooseng} ", PROGRAM)) {
        if ["//", "/*", "* "].iter().any(|start| line.starts_with(start)) {
            continue;
        }
        for (before, rest) in occurrences(&line) {
            let ends: &[char] = if before.ends_with('`') { &['`'] } else { &['"', '<'] };
            let command = rest.split(ends).next().unwrap_or(rest);
            found.push(Suggestion { command: command.into(), form: Form::Whole });
        }
    }
    found
}

/// Returns the commands that the web view's tabs pass as `finish("ROWS", "COMMAND", notes)`.
pub(super) fn from_tabs(text: &str) -> Vec<Suggestion> {
    let code = text.split("#[cfg(test)]").next().unwrap_or(text);
    // The text after each opening quote splits at its quotes into ROWS, the comma, and COMMAND.
    let commands = code.split(".finish(\"").skip(1).filter_map(|call| call.split('"').nth(2));
    commands.map(|command| Suggestion { command: format!("{PROGRAM}{command}"), form: Form::Whole }).collect()
}

/// Returns the commands in the shell blocks of a text, and those that it names in backticks.
pub(super) fn from_prose(text: &str) -> Vec<Suggestion> {
    let mut found = Vec::new();
    for (index, part) in text.split("```").enumerate() {
        let is_block = index % 2 == 1;
        if !is_block {
            let flowing = part.replace('\n', " ");
            for (_, rest) in occurrences(&flowing).filter(|(before, _)| before.ends_with('`')) {
                let command = rest.split('`').next().unwrap_or(rest);
                found.push(Suggestion { command: without_notation(command), form: Form::Name });
            }
        } else if part.starts_with("sh\n") || part.starts_with("console\n") {
            for line in joined_lines(part) {
                let commands = occurrences(&line).filter(|(before, _)| starts_command(before));
                found
                    .extend(commands.map(|(_, rest)| Suggestion { command: rest.into(), form: Form::Whole }));
            }
        }
    }
    found
}

/// Turns a synopsis into one of its commands: it keeps `[optional]` words, and the first of `one|other` and `ONE,...`.
fn without_notation(synopsis: &str) -> String {
    let plain = synopsis.replace(['[', ']'], "").replace(",...", "");
    let words = plain.split(' ').map(|word| match word.split_once('|') {
        Some((first, _)) if !first.is_empty() => first,
        _ => word,
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Whether a shell takes the word after this text for a program.
fn starts_command(before: &str) -> bool {
    let is_comment = before.starts_with('#') || before.contains(" # ");
    let before = before.trim_end();
    !is_comment
        && (before.is_empty() || before.ends_with(['#', '$', '(', '|', '&', ';']) || before.ends_with("sudo"))
}

/// Splits the first command of a line into words, as a shell does. A substitution counts as the value 1.
pub(super) fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\'' | '"' => word.extend(letters.by_ref().take_while(|next| *next != letter)),
            '$' if letters.as_str().starts_with('(') => {
                // This skips the rest of the substitution.
                letters.find(|next| *next == ')');
                word.push('1');
            }
            // These end the command only at the start of a word. In a shell, `one|other` would start a pipe, so it is
            // kept whole and cannot pass for the valid word `one`.
            '#' | '|' | '&' | '>' | '<' | '…' if word.is_empty() => break,
            ';' | ')' => break,
            ' ' => words.push(std::mem::take(&mut word)),
            _ => word.push(letter),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}
