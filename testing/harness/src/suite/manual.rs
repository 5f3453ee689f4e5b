//! The manual's console blocks, and a reader who types them word for word.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::machines::Machines;

/// A line such as `moose1# mooseng status`, and the output that the manual shows for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Prompt {
    machine: String,
    command: String,
    output: String,
}

pub(super) type Block = Vec<Prompt>;

/// Returns the blocks of a section of a page in `docs`, including those of its subsections.
pub(super) fn blocks(root: &Path, page: &str, heading: &str) -> Result<Vec<Block>> {
    let text = fs::read_to_string(root.join("docs").join(page)).with_context(|| format!("read {page}"))?;
    let blocks = parse(&text, heading);
    ensure!(!blocks.is_empty(), "{page} has no commands under {heading:?}");
    Ok(blocks)
}

/// Returns the commands of a section as a script, for a test in which one machine plays all parts.
pub(super) fn script(root: &Path, page: &str, heading: &str) -> Result<String> {
    Ok(blocks(root, page, heading)?.iter().flatten().flat_map(|prompt| [&prompt.command, "\n"]).collect())
}

/// Returns the same commands for another machine.
pub(super) fn on_machine(machine: &str, block: &Block) -> Block {
    block.iter().map(|prompt| Prompt { machine: machine.to_owned(), ..prompt.clone() }).collect()
}

/// Returns the first block of a page in this language.
pub(super) fn listing(root: &Path, page: &str, language: &str) -> Result<String> {
    let text = fs::read_to_string(root.join("docs").join(page)).with_context(|| format!("read {page}"))?;
    let block = text.split_once(&format!("```{language}\n")).and_then(|(_, rest)| rest.split_once("```"));
    Ok(block.with_context(|| format!("{page} has no block of {language}"))?.0.to_owned())
}

fn parse(page: &str, heading: &str) -> Vec<Block> {
    let (mut blocks, mut section_level) = (Vec::new(), None);
    let mut lines = page.lines().map(str::trim_start);
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let block = parse_block(lines.by_ref().take_while(|line| *line != "```"));
            if language == "console" && section_level.is_some() && !block.is_empty() {
                blocks.push(block);
            }
        } else if let Some((marks, title)) = line.split_once(' ').filter(|_| line.starts_with('#')) {
            let enclosing = section_level.filter(|level| *level < marks.len());
            section_level = enclosing.or((title == heading).then_some(marks.len()));
        }
    }
    blocks
}

fn parse_block<'a>(lines: impl Iterator<Item = &'a str>) -> Block {
    let mut block = Block::new();
    for line in lines {
        if let Some((machine, command)) = line.split_once("# ").filter(|(machine, _)| !machine.contains(' '))
        {
            block.push(Prompt { machine: machine.into(), command: command.into(), output: String::new() });
        } else if let Some(last) = block.last_mut() {
            last.output.extend([line, "\n"]);
        }
    }
    block
}

pub(super) struct Reader {
    suite: &'static str,
    /// The tokens that commands have printed. `TOKEN` stands for the last.
    pub(super) tokens: Vec<String>,
}

impl Reader {
    pub(super) fn new(suite: &'static str) -> Self {
        Self { suite, tokens: Vec::new() }
    }

    /// Runs each command, which must succeed. Only `cat` must print what the manual shows; other output is an example.
    pub(super) fn follow(&mut self, machines: &Machines, block: &[Prompt]) -> Result<()> {
        for Prompt { machine, command, output } in block {
            println!("{}: {machine}# {command}", self.suite);
            if ["mooseng status", "mooseng health"].contains(&command.as_str()) {
                // The leader counts the chunks for a moment after a chunkserver has arrived.
                machines.wait_for(machine, command)?;
                continue;
            }
            let printed = machines
                .run(machine, &command.replace("TOKEN", self.tokens.last().map_or("", String::as_str)))?;
            self.tokens.extend(
                printed.split_whitespace().filter(|word| word.starts_with("mng1-")).map(str::to_owned),
            );
            ensure!(
                !command.starts_with("cat ") || printed == output.trim(),
                "{command} printed {printed:?}"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prompts_in_console_blocks_are_commands() {
        let page = "# Title\n```console\na# one # two\nsome output # x\n```\nb# no\n```sh\nc# no\n```\n";
        let prompt =
            Prompt { machine: "a".into(), command: "one # two".into(), output: "some output # x\n".into() };
        assert_eq!(parse(page, "Title"), [[prompt]]);
    }

    #[test]
    fn section_ends_at_next_heading_of_its_level() {
        let page = ["# A", "## B\n```sh\n# comment\n```", "### C", "## D", ""]
            .join("\n  ```console\n  a# b\n  ```\n");
        assert_eq!(["A", "B", "C", "D", "E"].map(|heading| parse(&page, heading).len()), [4, 2, 1, 1, 0]);
    }
}
