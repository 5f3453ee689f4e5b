//! The functions of a running program, from `nm`. Each is known by its offset in the file, which does not depend on where
//! a process has mapped it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::shell::{self, procfs};

/// The names of the functions, by their offset.
pub(super) struct Symbols(BTreeMap<u64, String>);

impl Symbols {
    pub(super) fn read(program: &Path) -> Result<Self> {
        let sections = shell::stdout(Command::new("objdump").args(["-h", "-j", ".text"]).arg(program))?;
        let shift = text_shift(&sections).context("objdump shows no section .text")?;
        let listing = shell::stdout(Command::new("nm").args(["--demangle", "--defined-only"]).arg(program))?;
        let function = |line: &str| {
            let (address, rest) = line.split_once(' ')?;
            let name = rest.strip_prefix(['t', 'T'])?.trim();
            Some((hexadecimal(address)?.checked_sub(shift)?, name.to_owned()))
        };
        Ok(Self(listing.lines().filter_map(function).collect()))
    }

    /// Returns the offsets of the functions whose names have one of these endings.
    pub(super) fn offsets(&self, endings: &[&str]) -> Vec<u64> {
        let found = self.0.iter().filter(|(_, name)| endings.iter().any(|ending| name.ends_with(ending)));
        found.map(|(offset, _)| *offset).collect()
    }

    /// Returns the function that contains an address of a process.
    pub(super) fn name_at(&self, pid: u32, address: u64) -> Option<&str> {
        let offset = procfs::read(pid, "maps").lines().find_map(|mapping| offset_in(mapping, address))?;
        Some(self.0.range(..=offset).next_back()?.1)
    }
}

pub(super) fn hexadecimal(text: &str) -> Option<u64> {
    u64::from_str_radix(text.trim_start_matches("0x"), 16).ok()
}

/// Returns how far the addresses of the code exceed its offsets in the file.
fn text_shift(sections: &str) -> Option<u64> {
    let fields: Vec<&str> =
        sections.lines().find(|line| line.contains(" .text "))?.split_whitespace().collect();
    let [_index, _name, _size, address, _load_address, offset, ..] = fields[..] else { return None };
    hexadecimal(address)?.checked_sub(hexadecimal(offset)?)
}

/// Returns the offset of an address in its file, if this line of `/proc/PID/maps` contains it.
fn offset_in(mapping: &str, address: u64) -> Option<u64> {
    let mut fields = mapping.split(' ');
    let (start, end) = fields.next()?.split_once('-')?;
    let range = hexadecimal(start)?..hexadecimal(end)?;
    let offset = hexadecimal(fields.nth(1)?)?;
    if range.contains(&address) { Some(address - range.start + offset) } else { None }
}
