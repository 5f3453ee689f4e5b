//! Encoding of storage class rows, and of the server fields in rows and commands.
//!
//! Goals are stored as their canonical display text, whose grammar is only ever extended. A class with a trash
//! retention starts with that time. A class without one omits the field, as at format versions below 4.

use bytes::Bytes;
use mooseng_types::{ClassName, DESCRIPTION_MAX, Goal, Label, Labels, StorageClass, Strictness, Topology};

use super::{FORMAT, RowValue, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::server::{ServerMode, ServerPlace};

/// The row format of a class with a trash retention.
const WITH_RETENTION: u8 = 2;

/// Tags of the label strictness modes. A tag is never reused.
const STRICTNESS: [(Strictness, u8); 3] =
    [(Strictness::Loose, 0), (Strictness::Standard, 1), (Strictness::Strict, 2)];

impl Writer {
    fn goal(&mut self, goal: &Goal) {
        self.bytes(goal.to_string().as_bytes());
    }

    /// Writes a class. The row format or command tag indicates whether it has a trash retention.
    pub(crate) fn class(&mut self, class: &StorageClass) {
        if class.trash_retention_s > 0 {
            self.var(class.trash_retention_s.into());
        }
        self.bytes(class.name.as_str().as_bytes());
        self.goal(&class.keep);
        for goal in [&class.create, &class.archive, &class.trash] {
            self.option(goal.as_ref(), Self::goal);
        }
        self.var(class.archive_delay_s.into());
        self.var(class.archive_length_min_bytes);
        self.var(class.trash_retention_min_s.into());
        let number = STRICTNESS.iter().find(|(strictness, _)| *strictness == class.strictness);
        self.u8(number.map_or(1, |(_, number)| *number));
        self.u8(class.priority);
        self.bytes(class.description.as_bytes());
    }

    /// Writes a server's location in a row or command.
    pub(crate) fn place(&mut self, place: &ServerPlace) {
        self.var(place.labels.iter().len() as u64);
        for label in place.labels.iter() {
            self.bytes(label.as_str().as_bytes());
        }
        self.bytes(place.region.as_bytes());
        self.bytes(place.rack.as_bytes());
    }

    /// Writes the topology as its display text.
    pub(crate) fn topology(&mut self, topology: &Topology) {
        self.bytes(topology.to_string().as_bytes());
    }

    /// Writes a server's mode in a row or command.
    pub(crate) fn mode(&mut self, mode: ServerMode) {
        match mode {
            ServerMode::Normal => self.u8(0),
            ServerMode::Draining => self.u8(1),
            ServerMode::Maintenance { until } => {
                self.u8(2);
                self.time(until);
            }
        }
    }
}

impl Reader<'_> {
    fn goal(&mut self) -> Result<Goal, CodecError> {
        let text = self.text()?;
        // Only the canonical text is accepted.
        let goal = text.parse::<Goal>().ok().filter(|goal| goal.to_string() == text);
        goal.ok_or(CodecError::Value("goal"))
    }

    /// Reads a class with a trash retention.
    pub(crate) fn class_with_retention(&mut self) -> Result<StorageClass, CodecError> {
        let TrashRetention(trash_retention_s) = self.retention()?;
        Ok(StorageClass { trash_retention_s, ..self.class()? })
    }

    fn retention(&mut self) -> Result<TrashRetention, CodecError> {
        let seconds = self.narrow()?;
        // A class without a retention has only one encoding, which omits the field.
        if seconds == 0 { Err(CodecError::Value("trash retention")) } else { Ok(TrashRetention(seconds)) }
    }

    /// Reads a class without a trash retention.
    pub(crate) fn class(&mut self) -> Result<StorageClass, CodecError> {
        let name = ClassName::parse(&self.text()?).map_err(|_| CodecError::Value("class name"))?;
        let class = StorageClass {
            name,
            trash_retention_s: 0,
            keep: self.goal()?,
            create: self.option(Self::goal)?,
            archive: self.option(Self::goal)?,
            trash: self.option(Self::goal)?,
            archive_delay_s: self.narrow()?,
            archive_length_min_bytes: self.var()?,
            trash_retention_min_s: self.narrow()?,
            strictness: self.strictness()?,
            priority: self.u8()?,
            description: self.text()?,
        };
        if class.description.len() > DESCRIPTION_MAX {
            return Err(CodecError::Value("description"));
        }
        Ok(class)
    }

    fn strictness(&mut self) -> Result<Strictness, CodecError> {
        let number = self.u8()?;
        let found = STRICTNESS.iter().find(|(_, known)| *known == number);
        found.map(|(strictness, _)| *strictness).ok_or(CodecError::Value("strictness"))
    }

    pub(crate) fn place(&mut self) -> Result<ServerPlace, CodecError> {
        let labels = self.list(|r| Label::parse(&r.text()?).map_err(|_| CodecError::Value("label")))?;
        // A set has only one encoding: sorted.
        if !labels.is_sorted_by(|one, next| one < next) {
            return Err(CodecError::Value("order of labels"));
        }
        let labels: Vec<&str> = labels.iter().map(Label::as_str).collect();
        let labels = Labels::parse(&labels).map_err(|_| CodecError::Value("labels"))?;
        Ok(ServerPlace { labels, region: self.text()?, rack: self.text()? })
    }

    pub(crate) fn topology(&mut self) -> Result<Topology, CodecError> {
        let text = self.text()?;
        let topology = Topology::parse(&text).ok().filter(|topology| topology.to_string() == text);
        topology.ok_or(CodecError::Value("topology"))
    }

    pub(crate) fn mode(&mut self) -> Result<ServerMode, CodecError> {
        match self.u8()? {
            0 => Ok(ServerMode::Normal),
            1 => Ok(ServerMode::Draining),
            2 => Ok(ServerMode::Maintenance { until: self.time()? }),
            _ => Err(CodecError::Value("server mode")),
        }
    }
}

/// Encodes the topology row.
pub(crate) fn encode_topology(topology: &Topology) -> Bytes {
    let mut w = Writer::new(FORMAT, 64);
    w.topology(topology);
    w.finish().into()
}

impl RowValue for Topology {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let topology = r.topology()?;
        r.finish(topology)
    }
}

/// Encodes a class row.
pub(crate) fn encode(class: &StorageClass) -> Bytes {
    let mut w = Writer::new(if class.trash_retention_s > 0 { WITH_RETENTION } else { FORMAT }, 64);
    w.class(class);
    w.finish().into()
}

impl RowValue for StorageClass {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        let class = match format {
            FORMAT => r.class()?,
            WITH_RETENTION => r.class_with_retention()?,
            _ => return Err(CodecError::Format(format)),
        };
        r.finish(class)
    }
}

/// A class's trash retention in seconds. Decoding ignores the rest of the row.
pub(crate) struct TrashRetention(pub(crate) u32);

impl RowValue for TrashRetention {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        match Reader::new(bytes)? {
            (FORMAT, _) => Ok(Self(0)),
            (WITH_RETENTION, mut r) => r.retention(),
            (format, _) => Err(CodecError::Format(format)),
        }
    }
}
