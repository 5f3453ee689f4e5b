//! Ties each name to one id, before anything is created under that id.
//!
//! The tie is a symbolic link, which is created exclusively and with its content. That content is the id, and the
//! *terms*: the request's parameters that a repeated request must match, such as a volume's class and source.

use std::io::ErrorKind;

use tonic::Status;

use super::Store;
use crate::id::{Id, Label};
use crate::status::{During as _, unless};

const NAMES: &str = "/names";

/// Volumes and snapshots have separate names.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Volume,
    Snapshot,
}

impl Kind {
    fn link(self, label: &Label) -> String {
        match self {
            Self::Volume => format!("{NAMES}/volume.{label}"),
            Self::Snapshot => format!("{NAMES}/snapshot.{label}"),
        }
    }
}

impl Store {
    /// Returns the id of a name, which becomes `id` if it has none. A name with other terms is `ALREADY_EXISTS`.
    pub(super) fn reserve(&self, kind: Kind, id: Id, terms: &str) -> Result<Id, Status> {
        let link = kind.link(&id.label);
        self.make_directory(NAMES, 0o700)?;
        let made = unless(&[ErrorKind::AlreadyExists], self.fs.symlink(format!("{id} {terms}"), &link));
        if made.during(format_args!("create {link}"))?.is_some() {
            return Ok(id);
        }
        match self.read_name(&link)? {
            Some((id, old)) if old == terms => Ok(id),
            Some((id, old)) => Err(Status::already_exists(format!("the name belongs to {id}, with {old}"))),
            None => Err(Status::unavailable(format!("{link} has just been removed"))),
        }
    }

    /// Frees the name of an id, unless it has passed to another.
    pub(super) fn release(&self, kind: Kind, id: &Id) -> Result<(), Status> {
        let link = kind.link(&id.label);
        if self.read_name(&link)?.is_some_and(|(owner, _)| owner == *id) {
            unless(&[ErrorKind::NotFound], self.fs.remove_file(&link))
                .during(format_args!("remove {link}"))?;
        }
        Ok(())
    }

    fn read_name(&self, link: &str) -> Result<Option<(Id, String)>, Status> {
        let content =
            unless(&[ErrorKind::NotFound], self.fs.read_link(link)).during(format_args!("read {link}"))?;
        let parse =
            |text: &str| text.split_once(' ').and_then(|(id, terms)| Some((Id::parse(id)?, terms.into())));
        let foreign = || Status::failed_precondition(format!("{link} is not the driver's: remove it"));
        content.map(|content| content.to_str().and_then(parse).ok_or_else(foreign)).transpose()
    }
}
