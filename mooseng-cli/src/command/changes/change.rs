//! A change, and how it is printed.

use clap::ValueEnum;
use mooseng_protocol::schema::{self, HistoryAction};
use mooseng_types::{FileKind, TimeNs};
use serde::Serialize;

use crate::author::{Author, UserNames};
use crate::output;

/// What happened to an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    /// A new object
    Create,
    /// A further name
    Link,
    /// A name is removed or replaced
    #[value(alias = "delete", alias = "unlink", alias = "rm")]
    Remove,
    /// An object has lost its name to another
    Replace,
    /// A name is changed or moved
    #[value(alias = "move", alias = "mv")]
    Rename,
    /// An object is back from the trash
    Restore,
    /// Mode, owner, group, ACL or flags
    #[value(alias = "chmod", alias = "chown")]
    Permissions,
    /// An ACL is set or removed
    Acl,
    /// The flags of chattr(1)
    Flags,
    /// A kind of a later release
    #[value(skip)]
    Other,
}

impl Action {
    /// Whether a filter for the action `self` selects a change with the action `other`.
    pub(super) fn covers(self, other: Self) -> bool {
        self == other
            || matches!(
                (self, other),
                (Self::Remove, Self::Replace) | (Self::Permissions, Self::Acl | Self::Flags)
            )
    }
}

impl From<HistoryAction> for Action {
    fn from(action: HistoryAction) -> Self {
        match action {
            HistoryAction::Create => Self::Create,
            HistoryAction::Link => Self::Link,
            HistoryAction::Restore => Self::Restore,
            HistoryAction::Remove => Self::Remove,
            HistoryAction::Replace => Self::Replace,
            HistoryAction::Rename => Self::Rename,
            HistoryAction::Permissions => Self::Permissions,
            HistoryAction::Acl => Self::Acl,
            HistoryAction::Flags => Self::Flags,
            HistoryAction::Unknown => Self::Other,
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Permissions {
    mode: u32,
    uid: u32,
    gid: u32,
}

#[derive(Debug, Serialize)]
pub(super) struct Change {
    pub(super) action: Action,
    pub(super) time_ns: i64,
    #[serde(flatten)]
    pub(super) author: Author,
    inode: u64,
    is_directory: bool,
    /// `None` if the object was renamed from a place that the caller may not see.
    path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<Permissions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<Permissions>,
}

impl Change {
    /// Converts a change whose paths are relative to the directory `top`. That has no final slash, so it is empty for
    /// the root.
    pub(super) fn new(change: schema::HistoryChange, top: &[u8]) -> Self {
        let path = |below: &[u8]| match below {
            [] => None,
            b"/" if !top.is_empty() => Some(output::raw_name(top)),
            _ => Some(output::raw_name(&[top, below].concat())),
        };
        let [before, after] = [change.before, change.after].map(|permissions| {
            permissions.map(|schema::Permissions { mode, uid, gid }| Permissions { mode, uid, gid })
        });
        Self {
            action: change.action().into(),
            time_ns: change.time_ns,
            inode: change.inode,
            is_directory: change.kind == u32::from(FileKind::Directory.raw()),
            path: path(&change.path),
            new_path: path(&change.new_path),
            before,
            after,
            author: change.author.into(),
        }
    }

    /// Formats the object and what became of it.
    fn describe(&self) -> String {
        let shown = |path: &Option<String>| match path {
            Some(path) if self.is_directory && path != "/" => format!("{}/", output::printable(path)),
            Some(path) => output::printable(path),
            None => "(elsewhere)".to_owned(),
        };
        let mut text = shown(&self.path);
        if self.action == Action::Rename {
            text += &format!(" -> {}", shown(&self.new_path));
        }
        if let Some(old) = self.before
            && let Some(new) = self.after
        {
            if old.mode != new.mode {
                text += &format!("  mode {:04o} -> {:04o}", old.mode, new.mode);
            }
            if (old.uid, old.gid) != (new.uid, new.gid) {
                text += &format!("  owner {}:{} -> {}:{}", old.uid, old.gid, new.uid, new.gid);
            }
        }
        text
    }
}

/// Changes below a path may be missing up to a time.
#[derive(Debug, Serialize)]
#[serde(tag = "action", rename = "gap")]
pub(super) struct Gap {
    pub(super) time_ns: i64,
    pub(super) path: String,
}

/// Prints lines of text or of JSON.
pub(super) enum Printer {
    Text(UserNames),
    Json,
}

impl Printer {
    pub(super) fn new(json: bool) -> Self {
        if json { Self::Json } else { Self::Text(UserNames::default()) }
    }

    pub(super) fn change(&mut self, change: &Change) -> anyhow::Result<()> {
        let Self::Text(users) = self else { return output::json_line(change) };
        let time = output::time(TimeNs::from_raw(change.time_ns));
        let user = users.show(change.author.uid);
        let action = format!("{:?}", change.action).to_lowercase();
        let client = change.author.shown_client();
        output::line(&format!("{time}  {user:<8}  {client:<24}  {action:<11}  {}", change.describe()));
        Ok(())
    }

    pub(super) fn gap(&self, gap: &Gap) -> anyhow::Result<()> {
        if matches!(self, Self::Json) {
            return output::json_line(gap);
        }
        output::note(&format!(
            "changes below {} up to {} may be missing: the masters keep only the latest, and none from before their start",
            output::printable(&gap.path),
            output::time(TimeNs::from_raw(gap.time_ns))
        ));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_and_hidden_ends_of_a_rename_are_marked() {
        let renamed = |path: &'static [u8], new_path: &'static [u8]| {
            let action = HistoryAction::Rename.into();
            let kind = FileKind::Directory.raw().into();
            let path = path.into();
            let new_path = new_path.into();
            Change::new(schema::HistoryChange { action, kind, path, new_path, ..Default::default() }, b"/top")
        };
        assert_eq!(renamed(b"/a\n\x1b", b"/\xff").describe(), r"/top/a\x0a\x1b/ -> /top/\xff/");
        assert_eq!(renamed(b"", b"/b").describe(), "(elsewhere) -> /top/b/");
    }
}
