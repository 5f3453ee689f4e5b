//! The tabs of the web view, which are fetched on demand. `web/view.d.ts` mirrors their JSON.
//!
//! Their rows are those of the commands' `--json`. Unlike a command, a tab reads a bounded number of rows, and never makes
//! the leader scan for the path of a directory that has moved. Only the events ask for paths, within fixed limits.

mod directories;
mod lists;
mod services;

use mooseng_admin::Credentials;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_types::export::EXPORT_PATH_MAX;
use serde_json::{Value, json};

use super::query::Query;
use crate::admin::Cells;
use crate::monitor::Status;
use crate::output;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tab {
    /// The entries of the directory at this path from the root, from a cookie on.
    Directories {
        path: Vec<u8>,
        cookie: u64,
    },
    Quotas,
    Classes,
    Snapshots,
    Backups,
    Exports,
    Gateways,
    Events,
    Versions,
}

impl Tab {
    /// Returns `None` for an unknown name, and advice for a wrong parameter.
    pub(super) fn parse(name: &str, query: Query<'_>) -> Result<Option<Self>, &'static str> {
        Ok(Some(match name {
            "directories" => Self::Directories {
                path: normal(&output::unescape(&query.bytes("path")))?,
                cookie: query.number("cookie", 0).ok_or("`cookie` must be the `next_cookie` of a reply")?,
            },
            "quotas" => Self::Quotas,
            "classes" => Self::Classes,
            "snapshots" => Self::Snapshots,
            "backups" => Self::Backups,
            "exports" => Self::Exports,
            "gateways" => Self::Gateways,
            "events" => Self::Events,
            "versions" => Self::Versions,
            _ => return Ok(None),
        }))
    }

    /// Whether it needs no token on loopback. The others show paths, or who may access them.
    pub(super) fn is_for_guests(&self) -> bool {
        matches!(self, Self::Classes | Self::Backups | Self::Versions)
    }

    /// Asks the cluster. `notes` say what is missing from the content.
    pub(super) fn fetch(&self, status: &Status, clients: &[Credentials]) -> Value {
        let overview = &status.overview;
        let mut notes = Vec::new();
        let cells = &Cells::new(&status.masters, overview.map.clone());
        notes.extend(overview.incomplete.clone());
        let content = match self {
            Self::Directories { path, cookie } => {
                directories::fetch(cells, clients, path, *cookie, &mut notes)
            }
            Self::Quotas => lists::quotas(cells, &mut notes),
            Self::Classes => services::classes(cells),
            Self::Snapshots => lists::snapshots(cells, &mut notes),
            Self::Backups => Ok(services::backups(cells, overview, &mut notes)),
            Self::Exports => services::exports(cells, &mut notes),
            Self::Gateways => services::gateways(cells, overview),
            Self::Events => lists::events(cells, overview, &mut notes),
            Self::Versions => Ok(services::versions(overview)),
        };
        match content {
            Ok(content) => complete(content, &notes, None),
            Err(error) => failure(&format!("{error:#}")),
        }
    }
}

/// The content of a tab that could not be fetched.
pub(super) fn failure(error: &str) -> Value {
    complete(json!({}), &[], Some(error))
}

fn complete(mut content: Value, notes: &[String], error: Option<&str>) -> Value {
    content["schema"] = 1.into();
    content["unix_ms"] = (SystemClock::default().wall().raw() / 1_000_000).into();
    content["notes"] = notes.into();
    content["error"] = error.into();
    content
}

/// Spells a typed path in one way, from the root.
fn normal(typed: &[u8]) -> Result<Vec<u8>, &'static str> {
    let mut names = Vec::new();
    for name in typed.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => drop(names.pop()),
            name => names.push(name),
        }
    }
    let path = [b"/", &names.join(&b'/')[..]].concat();
    if path.len() > EXPORT_PATH_MAX {
        return Err("the masters look up paths of at most 1024 bytes: use `mooseng du DIR` on a mount");
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_named_as_json_shows_it_or_as_typed() {
        let parse = |query: &str| Tab::parse("directories", Query(query));
        let at = |path: &[u8]| Ok(Some(Tab::Directories { path: path.to_vec(), cookie: 0 }));
        assert_eq!([parse(""), parse("path=/../..")], [at(b"/"), at(b"/")]);
        assert_eq!(parse("path=a//./b/../%5Cxff%0A/"), at(b"/a/\xff\n"));
        assert!(parse("cookie=x").is_err() && parse(&format!("path={}", "a".repeat(1024))).is_err());
    }
}
