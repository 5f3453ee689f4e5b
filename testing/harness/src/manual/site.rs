//! Builds the manual as a web site with mdBook.
//!
//! The Markdown is written for GitHub and for editors. A copy of it gets what the site needs: a table of contents,
//! diagrams as images, and links to the source code that lead out of the site.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use pulldown_cmark::{CodeBlockKind, Event, Tag};

use super::{contents, markdown, site_links};
use crate::suite::tools::MDBOOK;
use crate::{cargo, javascript, shell, skip, sources};

const BOOK: &str = r#"[book]
title = "MooseNG"
language = "en"

[build]
create-missing = false

[output.html]
additional-css = ["site.css"]
no-section-label = true
smart-punctuation = false
print.enable = false
playground.runnable = false
"#;

/// The manual has wide tables, and its diagrams are drawn for a white page.
const STYLE: &str = "\
:root { --content-max-width: 960px; }
.content table { margin-inline: 0; }
.content img[src$='.svg'] { background: white; border-radius: 4px; max-height: 80vh; }
";

#[derive(Args, Default)]
pub(crate) struct SiteArgs {
    /// The address to which links to source files are relative [default: this checkout].
    #[arg(long, value_name = "URL")]
    source_url: Option<String>,
}

/// Builds the site for `verify`, if this machine has the programs. Only CI must have them.
pub(crate) fn check(root: &Path) -> Result<()> {
    let has_programs = shell::has_program(MDBOOK.name) && javascript::install(root)?.is_none();
    if !has_programs && !skip::is_forbidden() {
        println!("docs: SKIPPED: needs mdbook and Node.js");
        return Ok(());
    }
    build(root, &SiteArgs::default())
}

pub(crate) fn build(root: &Path, args: &SiteArgs) -> Result<()> {
    if let Some(reason) = javascript::install(root)? {
        bail!("the drawing of the diagrams {reason}");
    }
    let mdbook =
        if shell::has_program(MDBOOK.name) { PathBuf::from(MDBOOK.name) } else { MDBOOK.install(root)? };
    let source_url = match &args.source_url {
        Some(url) => url.trim_end_matches('/').to_owned(),
        None => format!("file://{}", root.display()),
    };

    let book = tempfile::tempdir()?;
    let source = book.path().join("src");
    let pages = read_pages(root)?;
    write(&book.path().join("book.toml"), BOOK)?;
    write(&book.path().join("site.css"), STYLE)?;
    write(&source.join("SUMMARY.md"), &contents::summary(&pages)?)?;
    for (page, text) in &pages {
        let text = with_site_links(page, text, &pages, &source_url);
        let file = source.join(page);
        let text = with_diagrams(root, &file, &text).with_context(|| format!("draw a diagram of {page}"))?;
        write(&file, &text)?;
    }
    for image in sources::list(root)?.iter().filter(|path| is_image(path)) {
        let copy = source.join(image);
        fs::create_dir_all(copy.parent().unwrap_or(&source))?;
        fs::copy(root.join(image), copy)?;
    }

    let site = cargo::target_directory(root).join("site");
    let mut command = Command::new(mdbook);
    command.arg("build").arg(book.path()).arg("--dest-dir").arg(&site).env("MDBOOK_LOG", "warn");
    shell::visible(&mut command, cargo::BUILD_LIMIT)?;
    let broken = site_links::broken(&site)?;
    ensure!(broken.is_empty(), "the site has broken links:\n{}", broken.join("\n"));
    println!("docs: {} pages; open {}", pages.len(), site.join("index.html").display());
    Ok(())
}

/// Reads the pages in the root and in `docs`.
fn read_pages(root: &Path) -> Result<BTreeMap<String, String>> {
    let mut pages = BTreeMap::new();
    for path in sources::list(root)? {
        let is_page = path.ends_with(".md") && (path.starts_with("docs/") || !path.contains('/'));
        if is_page && root.join(&path).exists() {
            let text = fs::read_to_string(root.join(&path))?;
            pages.insert(path, text);
        }
    }
    Ok(pages)
}

fn is_image(path: &str) -> bool {
    path.starts_with("docs/") && (path.ends_with(".png") || path.ends_with(".svg"))
}

fn write(file: &Path, text: &str) -> Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    fs::write(file, text).with_context(|| format!("write {}", file.display()))
}

/// Points the links to directories and READMEs at index pages, and those to other files of the repository at `source_url`.
fn with_site_links(page: &str, text: &str, pages: &BTreeMap<String, String>, source_url: &str) -> String {
    let mut result = text.to_owned();
    // From the end, so that the positions of the remaining links stay right.
    for link in markdown::links(text).into_iter().rev() {
        let Some(target) = markdown::resolve(page, &link.path) else { continue };
        let path = if let Some(directory) = link.path.strip_suffix("README.md")
            && pages.contains_key(&target)
        {
            format!("{directory}index.html")
        } else if pages.contains_key(&format!("{target}/README.md")) {
            format!("{}/index.html", link.path.trim_end_matches('/'))
        } else if pages.contains_key(&target) || is_image(&target) {
            continue;
        } else {
            format!("<{source_url}/{target}>")
        };
        // An anchor in a source file would follow the closing bracket.
        let anchor_length =
            if path.ends_with('>') { link.anchor.map_or(0, |anchor| anchor.len() + 1) } else { 0 };
        result.replace_range(link.at.start..link.at.end + anchor_length, &path);
    }
    result
}

/// Draws each Mermaid block into an image beside `file`, and returns the text with the images in place of the blocks.
fn with_diagrams(root: &Path, file: &Path, text: &str) -> Result<String> {
    let mut result = String::new();
    let mut copied = 0;
    let mut count = 0;
    for (event, range) in markdown::parse(text).into_offset_iter() {
        let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) = event else { continue };
        if &*language != "mermaid" {
            continue;
        }
        count += 1;
        let definition = text[range.clone()].trim_start_matches("```mermaid").trim_end_matches("```");
        let input = tempfile::NamedTempFile::new()?;
        fs::write(&input, definition)?;
        let mut mermaid = javascript::tool(root, "mermaid");
        let svg = shell::stdout(mermaid.arg("render").arg(input.path()).args(["--format", "svg"]))?;

        let name = format!("{}-{count}.svg", file.file_stem().unwrap_or_default().display());
        write(&file.with_file_name(&name), &svg)?;
        result.push_str(&text[copied..range.start]);
        result.push_str(&format!("![Diagram]({name})"));
        copied = range.end;
    }
    result.push_str(&text[copied..]);
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_to_pages_indexes_or_the_source() {
        let pages =
            ["README.md", "docs/a.md", "docs/design/README.md"].map(|path| (path.into(), String::new()));
        let text = "[a](a.md#x) [b](#y) [c](../README.md#z) [d](design) [e](../src/e.rs#L1)";
        let expected =
            "[a](a.md#x) [b](#y) [c](../index.html#z) [d](design/index.html) [e](<https://s/src/e.rs>)";
        assert_eq!(with_site_links("docs/a.md", text, &pages.into(), "https://s"), expected);
    }
}
