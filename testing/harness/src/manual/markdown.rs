//! The little that the checks and the site need to know of Markdown: links, headings and tables.

use std::collections::BTreeSet;
use std::ops::Range;

use pulldown_cmark::{Event, LinkType, Options, Parser, Tag, TagEnd};

/// A link to another file of the repository, or to a heading.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Link {
    /// As written, relative to the page. It is empty in a link within the page.
    pub(crate) path: String,
    pub(crate) anchor: Option<String>,
    /// The bytes of `path` in the page.
    pub(crate) at: Range<usize>,
}

pub(super) fn parse(text: &str) -> Parser<'_> {
    Parser::new_ext(text, Options::ENABLE_TABLES)
}

/// Returns the links that do not lead to the web.
pub(crate) fn links(text: &str) -> Vec<Link> {
    let mut links = Vec::new();
    for (event, range) in parse(text).into_offset_iter() {
        let Event::Start(
            Tag::Link { link_type: LinkType::Inline, dest_url, .. } | Tag::Image { dest_url, .. },
        ) = event
        else {
            continue;
        };
        if dest_url.contains("://") || dest_url.starts_with("mailto:") {
            continue;
        }
        let (path, anchor) = match dest_url.split_once('#') {
            Some((path, anchor)) => (path, Some(anchor.to_owned())),
            None => (&*dest_url, None),
        };
        let Some(bracket) = text[range.clone()].rfind("](") else { continue };
        let start = range.start + bracket + "](".len();
        links.push(Link { path: path.to_owned(), anchor, at: start..start + path.len() });
    }
    links
}

/// Returns the path, from the root, to which a link in the file `from` leads; `None` if it leaves the root.
pub(crate) fn resolve(from: &str, link: &str) -> Option<String> {
    if link.is_empty() {
        return Some(from.to_owned());
    }
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    if link.starts_with('/') {
        parts.clear();
    }
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

/// Returns the text of each heading, without markup.
pub(crate) fn headings(text: &str) -> Vec<String> {
    let mut headings = Vec::new();
    let mut current = String::new();
    for event in parse(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => current.clear(),
            Event::Text(words) | Event::Code(words) => current.push_str(&words),
            Event::End(TagEnd::Heading(_)) => headings.push(current.clone()),
            _ => {}
        }
    }
    headings
}

/// Returns the anchors that GitHub gives the headings.
pub(crate) fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in headings(text) {
        let mut name = heading.to_lowercase().replace(' ', "-");
        name.retain(|character| character.is_alphanumeric() || "-_".contains(character));
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

/// Returns the bytes from the line `heading` to the next heading of that level or a higher one.
pub(crate) fn section(text: &str, heading: &str) -> Option<Range<usize>> {
    let mut found = None;
    for (event, range) in parse(text).into_offset_iter() {
        let Event::Start(Tag::Heading { level, .. }) = event else { continue };
        match found {
            None if text[range.clone()].trim_end() == heading => found = Some((range.start, level)),
            Some((start, own_level)) if level <= own_level => return Some(start..range.start),
            _ => {}
        }
    }
    let (start, _) = found?;
    Some(start..text.len())
}

/// Returns the bytes of the first table in a section.
pub(crate) fn first_table(text: &str, heading: &str) -> Option<Range<usize>> {
    let section = section(text, heading)?;
    for (event, range) in parse(text).into_offset_iter() {
        if matches!(event, Event::Start(Tag::Table(_))) && section.contains(&range.start) {
            return Some(range);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_know_where_their_paths_are() {
        let text = "[a `b](c)`\nd](../e.md#f), [g](#h), [i](https://j) and `[k](l)`";
        let found = links(text);
        assert_eq!(found.iter().map(|link| &text[link.at.clone()]).collect::<Vec<_>>(), ["../e.md", ""]);
        assert_eq!(found[0].anchor.as_deref(), Some("f"));
    }

    #[test]
    fn anchors_drop_punctuation_and_number_repeats() {
        let found = anchors("# A write, step by `step_one`\n## Keys\n```\n# code\n```\n## Keys\n");
        assert_eq!(Vec::from_iter(found), ["a-write-step-by-step_one", "keys", "keys-1"]);
    }

    #[test]
    fn a_table_belongs_to_its_section() {
        let text = "## A\n\ntext\n\n## B\n\n### C\n\n| x |\n|---|\n| y |\n\nafter\n";
        assert_eq!(first_table(text, "## A"), None);
        assert_eq!(&text[first_table(text, "## B").unwrap()], "| x |\n|---|\n| y |\n");
    }
}
