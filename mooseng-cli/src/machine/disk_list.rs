//! Changes the disks and the further servers in the text of a chunkserver's configuration, and keeps its comments. Pure.
//!
//! Each function tries edits from the least to the most intrusive, and returns the first that parses as intended.
//!
//! A *further server* is an additional chunkserver in the same process, for disks with other labels. Its port offset
//! identifies it.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mooseng_chunkserver::local::{FurtherServer, HostConfig};
use mooseng_env::config::{self, Spanned};
use serde::Deserialize;
use toml::Value;

use super::edit;

type List<T> = Spanned<Vec<Spanned<T>>>;

/// The lists of a configuration, and their places in its text.
#[derive(Deserialize)]
struct Lists {
    disks: Option<List<String>>,
    further_servers: Option<List<ListedServer>>,
}

#[derive(Deserialize)]
struct ListedServer {
    port_offset: u16,
    disks: List<String>,
}

/// Returns the port offset, the labels and the disks of each server, including the first.
fn servers(text: &str) -> anyhow::Result<Vec<FurtherServer>> {
    let mut servers = Vec::new();
    for server in HostConfig::parse(text)?.servers() {
        let labels = server.config.labels.clone();
        let disks = server.config.disks.clone();
        servers.push(FurtherServer { labels, port_offset: server.port_offset, disks });
    }
    Ok(servers)
}

/// Returns the first of the edited texts that configures exactly the `wanted` servers.
fn first_that_gives(wanted: &[FurtherServer], edits: Vec<String>) -> anyhow::Result<String> {
    let mut error = anyhow::anyhow!("the list has an unusual form: edit it by hand");
    for text in edits {
        match servers(&text) {
            Ok(found) if found == wanted => return Ok(text),
            Ok(_) => {}
            Err(invalid) => error = invalid,
        }
    }
    Err(error)
}

/// Returns a configuration in which the server with this port offset has the disk if `should_be_listed`, and otherwise
/// lacks it; `None` if no change is needed. A further server is removed with its last disk.
pub(crate) fn with_disk(
    text: &str,
    port_offset: u16,
    disk: &Path,
    should_be_listed: bool,
) -> anyhow::Result<Option<String>> {
    let mut wanted = servers(text)?;
    let Some(at) = wanted.iter().position(|server| server.port_offset == port_offset) else {
        ensure!(!should_be_listed, "the server was removed meanwhile");
        return Ok(None);
    };
    let disks = &mut wanted[at].disks;
    if disks.iter().any(|other| other == disk) == should_be_listed {
        return Ok(None);
    }
    disks.retain(|other| other != disk);
    if should_be_listed {
        disks.push(disk.to_owned());
    }
    if disks.is_empty() {
        ensure!(at > 0, "this is the only disk: add another first, or remove the whole server");
        wanted.remove(at);
        return without_server(text, port_offset, &wanted).map(Some);
    }
    let whole = Value::try_from(&*disks)?;
    let lists: Lists = config::parse(text)?;
    let further = lists.further_servers.iter().flat_map(Spanned::get_ref).map(Spanned::get_ref);
    let own = further.filter(|server| server.port_offset == port_offset).map(|server| &server.disks).next();
    let mut edits = Vec::new();
    // The first server has no entry in `further_servers`. It uses the top-level key `disks`, which may be missing.
    if let Some(list) = own.or(lists.disks.as_ref()) {
        if should_be_listed {
            edits.extend(appended(text, list, &Value::try_from(disk)?.to_string()));
        } else if let Some(entry) = list.get_ref().iter().find(|entry| Path::new(entry.get_ref()) == disk) {
            edits.push(without(text, entry.span()));
        }
        edits.push(replaced(text, list.span(), &whole.to_string()));
    } else {
        edits.push(format!("{}\ndisks = {whole}\n", text.trim_end()));
        edits.push(edit::with_new_key(text, "disks", &whole));
    }
    first_that_gives(&wanted, edits).map(Some)
}

/// Returns a configuration with another server.
pub(crate) fn with_server(text: &str, server: &FurtherServer) -> anyhow::Result<String> {
    HostConfig::parse(text)?.add(server.clone())?;
    let mut wanted = servers(text)?;
    wanted.push(server.clone());
    let line = format!("further_servers = {}\n", server_list(&wanted[1..])?);
    let mut edits = Vec::new();
    if let Some(list) = config::parse::<Lists>(text)?.further_servers {
        edits.extend(appended(text, &list, &entry(server)?));
        edits.push(replaced(text, list.span(), &server_list(&wanted[1..])?));
        edits.push(format!("{}\n\n[[further_servers]]\n{}\n", text.trim_end(), keys(server)?.join("\n")));
    } else {
        edits.push(format!("{}\n{line}", text.trim_end()));
    }
    first_that_gives(&wanted, edits)
}

fn without_server(text: &str, port_offset: u16, wanted: &[FurtherServer]) -> anyhow::Result<String> {
    let list = config::parse::<Lists>(text)?.further_servers.context("there is no further server")?;
    let entry = list.get_ref().iter().find(|entry| entry.get_ref().port_offset == port_offset);
    let edits = entry.map(|entry| without(text, entry.span())).into_iter().collect();
    first_that_gives(wanted, edits)
        .ok()
        .context("write `further_servers` as a list of inline tables, as config.md does")
}

/// Returns the value of `further_servers`, with one server on each line.
pub(super) fn server_list(servers: &[FurtherServer]) -> anyhow::Result<String> {
    let mut text = "[\n".to_owned();
    for server in servers {
        text += &format!("  {},\n", entry(server)?);
    }
    Ok(text + "]")
}

fn entry(server: &FurtherServer) -> anyhow::Result<String> {
    Ok(format!("{{ {} }}", keys(server)?.join(", ")))
}

fn keys(server: &FurtherServer) -> anyhow::Result<[String; 3]> {
    let disks: &[PathBuf] = &server.disks;
    Ok([
        format!("labels = {}", Value::from(server.labels.clone())),
        format!("port_offset = {}", server.port_offset),
        format!("disks = {}", Value::try_from(disks)?),
    ])
}

fn replaced(text: &str, place: Range<usize>, value: &str) -> String {
    format!("{}{value}{}", &text[..place.start], &text[place.end..])
}

/// Adds an entry at the end of the list, so that each comment stays with its entry.
fn appended<T>(text: &str, list: &List<T>, entry: &str) -> Option<String> {
    let last_entry_end = list.get_ref().last()?.span().end;
    let closing_bracket = list.span().end - 1;
    let rest = text.get(last_entry_end..closing_bracket)?;
    let comma = if rest.trim_start().starts_with(',') { "" } else { "," };
    let entry = if rest.contains('\n') { format!("  {entry},\n") } else { format!(" {entry}") };
    Some(format!("{}{comma}{rest}{entry}{}", &text[..last_entry_end], &text[closing_bracket..]))
}

/// Removes an entry and its comma, and no comment.
fn without(text: &str, entry: Range<usize>) -> String {
    let mut before = &text[..entry.start];
    let mut after = text[entry.end..].trim_start_matches(' ');
    match after.strip_prefix(',') {
        Some(rest) => after = rest.trim_start_matches(' '),
        None => before = before.strip_suffix(", ").unwrap_or(before),
    }
    [if after.starts_with('\n') { before.trim_end() } else { before }, after].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(label: &str, port_offset: u16, disk: &str) -> FurtherServer {
        FurtherServer { labels: vec![label.into()], port_offset, disks: vec![disk.into()] }
    }

    #[test]
    fn further_server_comes_with_its_first_disk_and_goes_with_its_last() {
        let edit = |text: &str, disk, should_be_listed| {
            with_disk(text, 100, Path::new(disk), should_be_listed).unwrap().unwrap()
        };
        let one = with_server("disks = ['/a'] # bay", &server("ssd", 100, "/b")).unwrap();
        let entry = r#"  { labels = ["ssd"], port_offset = 100, disks = ["/b"] },"#;
        assert_eq!(one, format!("disks = ['/a'] # bay\nfurther_servers = [\n{entry}\n]\n"));
        let grown = edit(&one, "/c", true);
        assert_eq!(grown, one.replace(r#""/b""#, r#""/b", "/c""#));
        assert_eq!(edit(&grown, "/c", false), one);

        let none = edit(&one, "/b", false);
        assert_eq!(none, "disks = ['/a'] # bay\nfurther_servers = [\n]\n");
        assert_eq!(with_server(&none, &server("ssd", 100, "/b")).unwrap(), one);
        let commented = one.replace("},", "}, # fast");
        assert!(
            with_server(&commented, &server("A", 200, "/d"))
                .unwrap()
                .contains("}, # fast\n  { labels = [\"A\"]")
        );

        let error = with_disk(&one, 0, Path::new("/b"), true).unwrap_err();
        assert!(error.to_string().contains("overlaps a disk of another server"), "{error}");
    }

    #[test]
    fn further_servers_may_be_written_as_tables() {
        let text = "[[further_servers]]\nlabels = 'ssd'\nport_offset = 100\ndisks = ['/b']\n";
        let text = with_disk(text, 100, Path::new("/c"), true).unwrap().unwrap();
        let text = with_disk(&text, 0, Path::new("/a"), true).unwrap().unwrap();
        let text = with_server(&text, &server("A", 200, "/d")).unwrap();
        let counts: Vec<usize> = servers(&text).unwrap().iter().map(|server| server.disks.len()).collect();
        assert_eq!(counts, [2, 2, 1]);
    }

    #[test]
    fn only_the_list_of_disks_changes() {
        let edit = |text, disk, should_be_listed| with_disk(text, 0, Path::new(disk), should_be_listed);
        let text = "# ours\ndisks = [\n '/a/',\n '/b'] # bays\nrack = 1\n";
        assert_eq!(edit(text, "/a", false).unwrap().unwrap(), "# ours\ndisks = [\n '/b'] # bays\nrack = 1\n");
        assert_eq!(edit(text, "/a", true).unwrap(), None);
        let with_default = "rack = 1\ndisks = [\"/var/lib/mooseng/chunks\", \"/a\"]\n";
        assert_eq!(edit("rack = 1", "/a", true).unwrap().unwrap(), with_default);
        assert!(edit("disks = '/a'", "/a", false).unwrap_err().to_string().contains("only disk"));
    }

    #[test]
    fn comments_stay_with_their_disks() {
        for (old, should_be_listed, new) in [
            ("['/a']", true, "['/a', \"/b\"]"),
            ("'/a'", true, "[\"/a\", \"/b\"]"),
            ("[\n  '/a' # x\n]", true, "[\n  '/a', # x\n  \"/b\",\n]"),
            ("[\n  '/#', # x\n  # '/c',\n]", true, "[\n  '/#', # x\n  # '/c',\n  \"/b\",\n]"),
            ("['/a', '/b']", false, "['/a']"),
            ("[\n  '/a', # x\n  '/b',\n]", false, "[\n  '/a', # x\n]"),
            ("[\n  '/b', # y\n  '/a', # x\n]", false, "[\n  # y\n  '/a', # x\n]"),
        ] {
            let edited = with_disk(&format!("Disks = {old}"), 0, Path::new("/b"), should_be_listed).unwrap();
            assert_eq!(edited, Some(format!("Disks = {new}")));
        }
    }
}
