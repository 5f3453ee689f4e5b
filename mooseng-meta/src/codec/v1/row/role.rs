//! Encoding of a cell's role.

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::role::{Failback, Role, RoleStage, RoleState, WalkedDirectory};

impl Writer {
    pub(crate) fn role(&mut self, role: Role) {
        self.var(role.generation);
        self.cell(role.primary);
    }
}

impl Reader<'_> {
    pub(crate) fn role(&mut self) -> Result<Role, CodecError> {
        Ok(Role { generation: self.var()?, primary: self.cell()? })
    }
}

impl RoleState {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 16);
        w.role(self.role);
        w.u8(match self.stage {
            RoleStage::Steady => 0,
            RoleStage::Flushing => 1,
            RoleStage::Frozen => 2,
            RoleStage::TakingOver => 3,
            RoleStage::Yielding => 4,
            RoleStage::Preserving => 5,
        });
        w.option(self.successor, Writer::cell);
        w.var(self.attempt);
        w.u8(self.is_complete.into());
        w.u8(self.is_planned.into());
        w.finish()
    }
}

impl RowValue for RoleState {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            role: r.role()?,
            stage: match r.u8()? {
                0 => RoleStage::Steady,
                1 => RoleStage::Flushing,
                2 => RoleStage::Frozen,
                3 => RoleStage::TakingOver,
                4 => RoleStage::Yielding,
                5 => RoleStage::Preserving,
                _ => return Err(CodecError::Value("stage")),
            },
            successor: r.option(Reader::cell)?,
            attempt: r.var()?,
            is_complete: r.bool()?,
            is_planned: r.bool()?,
        };
        r.finish(row)
    }
}

impl Failback {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 64);
        w.var(self.files);
        w.var(self.bytes);
        w.each(&self.path, |w, component| {
            w.inode(component.inode);
            w.name(&component.name);
            w.option(component.copy, Writer::inode);
            w.bytes(&component.next);
        });
        w.finish()
    }
}

impl RowValue for Failback {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            files: r.var()?,
            bytes: r.var()?,
            path: r.list(|r| {
                Ok(WalkedDirectory {
                    inode: r.inode()?,
                    name: r.name()?,
                    copy: r.option(Reader::inode)?,
                    next: r.slice()?.to_vec(),
                })
            })?,
        };
        r.finish(row)
    }
}
