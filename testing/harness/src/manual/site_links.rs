//! Checks the links of the built site. `tidy` checks those of the Markdown, but mdBook names files and anchors itself.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Result;

use super::markdown;
use crate::sources;

/// Returns a line for each link or image that leads to no file or anchor of the site.
pub(super) fn broken(site: &Path) -> Result<Vec<String>> {
    let mut pages = BTreeMap::new();
    for path in sources::list(site)?.into_iter().filter(|path| path.ends_with(".html")) {
        let html = fs::read_to_string(site.join(&path))?;
        pages.insert(path, html);
    }

    let mut broken = Vec::new();
    for (page, html) in &pages {
        let links = values(html, "<a href=\"").chain(values(html, "<img src=\""));
        // mdBook's page for missing files links to the root of the server.
        for link in links.filter(|link| !link.contains(':') && !link.starts_with('/')) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let exists = match markdown::resolve(page, path) {
                None => false,
                Some(target) if anchor.is_empty() => site.join(target).is_file(),
                Some(target) => {
                    pages.get(&target).is_some_and(|html| html.contains(&format!(" id=\"{anchor}\"")))
                }
            };
            if !exists {
                broken.push(format!("{page}: {link}"));
            }
        }
    }
    Ok(broken)
}

/// Returns the text between each `opening` and the next quotation mark.
fn values<'a>(html: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
    html.split(opening).skip(1).filter_map(|rest| rest.split('"').next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_anchors_are_found() {
        let site = tempfile::tempdir().unwrap();
        let links = ["a.html#here", "#here", "https://x", "a.html#gone", "b.html"];
        let html =
            links.map(|link| format!("<a href=\"{link}\">")).concat() + "<h1 id=\"here\"><img src=\"c.svg\">";
        fs::write(site.path().join("a.html"), html).unwrap();
        assert_eq!(broken(site.path()).unwrap(), ["a.html: a.html#gone", "a.html: b.html", "a.html: c.svg"]);
    }
}
