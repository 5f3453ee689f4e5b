//! The tools for goals, classes and trash times. MooseFS sets the trash time separately, but here it is part of the
//! storage class. Each tool therefore changes one half of a class name such as `3.trash-24h`: the base (three copies)
//! or the trash time. The masters create a class with such a name on its first use.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use mooseng_types::ClassName;
use mooseng_types::class::derived;
use rustix::io::Errno;
use rustix::process::geteuid;

use super::call::{self, Call, require};
use crate::command::file::objects::Object;
use crate::command::file::walk::{Skipped, in_parallel, walk};

const HOUR_S: u32 = 3600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Property {
    Goal,
    Class,
    TrashTime,
}

/// A goal or a time in seconds, or a named class.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Number(u32),
    Name(String),
}

impl Property {
    fn label(self) -> &'static str {
        match self {
            Self::Goal => "goal",
            Self::Class => "storage class",
            Self::TrashTime => "trashtime",
        }
    }

    /// The default class counts as its number of copies.
    fn of(self, class: &pb::GetOriginalReply) -> Value {
        if self == Self::TrashTime {
            return Value::Number(class.trash_retention_s);
        }
        let (base, _trash_time) = derived::split(&class.class);
        match base {
            "default" if derived::copies(&class.keep).is_some() => Value::of_class(&class.keep),
            base => Value::of_class(base),
        }
    }
}

impl Value {
    fn of_class(name: &str) -> Self {
        match derived::copies(name) {
            Some(copies) => Self::Number(copies.into()),
            None => Self::Name(name.into()),
        }
    }
}

fn class_of(object: &Object) -> Result<pb::GetOriginalReply> {
    FileRequest::Original.ask(&object.path).map_err(|error| match error {
        mooseng_client::FileRequestError::Io(error) => error.into(),
        other => other.into(),
    })
}

fn is_invalid_class(error: &anyhow::Error) -> bool {
    error.downcast_ref().and_then(Errno::from_io_error) == Some(Errno::INVAL)
}

/// Counts the results of `act` for the files and directories in a tree.
fn tally<K: Ord + Send>(
    call: &Call<'_>,
    root: &Object,
    act: impl Fn(&Object) -> Result<K> + Sync,
) -> Result<BTreeMap<K, u64>> {
    let mut counts = BTreeMap::new();
    let mut skipped = Skipped::default();
    walk(&call.access, root, "walking", &mut skipped, |batch, skipped| {
        // The names of one file take turns, so that only the first counts as changed.
        let (linked, single): (Vec<_>, Vec<_>) = batch
            .iter()
            .filter(|object| object.stat.is_file() || object.stat.is_dir())
            .partition(|object| object.stat.is_file() && object.stat.nlink() > 1);
        for result in in_parallel(&single, &act).into_iter().chain(linked.into_iter().map(&act)) {
            let key = match result {
                // Every other object would fail in the same way, so the walk ends.
                Err(error) if is_invalid_class(&error) => return Err(error),
                result => skipped.filter(result)?,
            };
            if let Some(key) = key {
                *counts.entry(key).or_default() += 1;
            }
        }
        Ok(())
    })?;
    skipped.require_none()?;
    Ok(counts)
}

pub(super) fn get(call: &Call<'_>, property: Property) -> Result<ExitCode> {
    call::answer(&call.operands, |object| {
        if !call.has('r') {
            return Ok(match property.of(&class_of(object)?) {
                Value::Number(number) => format!(" {number}"),
                Value::Name(name) => format!(" '{name}'"),
            });
        }
        let line = |((is_directory, value), count)| {
            let with =
                |what: &str| format!("{} with {what}", if is_directory { "directories" } else { "files" });
            let label = match value {
                Value::Number(seconds) if property == Property::TrashTime => {
                    format!("{:28}{seconds:10}", with("trashtime"))
                }
                Value::Number(goal) => format!("{:31}{goal}", with("goal")),
                Value::Name(name) => format!("{:31}'{name}'", with("storage class")),
            };
            format!("\n {label} : {}", call.numbers.count(count))
        };
        Ok(tally(call, object, |object| Ok((object.stat.is_dir(), property.of(&class_of(object)?))))?
            .into_iter()
            .map(line)
            .collect())
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Changed,
    Unchanged,
    Denied,
}

struct Change {
    property: Property,
    value: Value,
    /// What the tool prints when it is done.
    echo: String,
    /// With `+` or `-`, how the value must compare with an object's.
    only_if: Option<Ordering>,
}

/// Splits a trailing `+` or `-` from a number.
fn split_sign(typed: &str) -> (&str, Option<Ordering>) {
    if let Some(number) = typed.strip_suffix('+') {
        (number, Some(Ordering::Greater))
    } else if let Some(number) = typed.strip_suffix('-') {
        (number, Some(Ordering::Less))
    } else {
        (typed, None)
    }
}

/// Parses a plain number of seconds, or a time with a unit.
fn parse_seconds(text: &str) -> Option<u32> {
    if let Ok(seconds) = text.parse() {
        return Some(seconds);
    }
    let time = mooseng_types::time::parse(text).ok()?;
    time.as_secs().try_into().ok()
}

impl Change {
    fn parse(property: Property, typed: &str) -> Result<Self> {
        let (text, only_if) = match property {
            Property::Class => (typed, None),
            Property::Goal | Property::TrashTime => split_sign(typed),
        };
        let (value, echo) = match property {
            Property::Class => (Value::of_class(text), format!(" storage class: '{text}'")),
            Property::Goal if derived::copies(text).is_some() => {
                (Value::of_class(text), format!(" goal: {text}"))
            }
            Property::Goal => {
                call::print("", typed.as_ref(), ": wrong goal definition");
                bail!("a goal is a number from 1 to 9")
            }
            Property::TrashTime => {
                const EXPECTED: &str = "a trash time is a number of seconds, up to 136 years";
                let seconds = parse_seconds(text).context(EXPECTED)?;
                // The class gets whole hours, but the tool prints the time that was asked for.
                let rounded = seconds.checked_next_multiple_of(HOUR_S).context(EXPECTED)?;
                (Value::Number(rounded), format!(" {seconds}"))
            }
        };
        Ok(Self { property, value, echo, only_if })
    }

    fn apply(&self, call: &Call<'_>, object: &Object) -> Result<Outcome> {
        if !geteuid().is_root() && object.stat.local().is_none_or(|local| local.uid() != geteuid().as_raw()) {
            return Ok(Outcome::Denied);
        }
        let class = class_of(object)?;
        let present = self.property.of(&class);
        // `+` only raises a number and `-` only lowers one, so neither changes a named class.
        let is_excluded = self
            .only_if
            .is_some_and(|order| matches!(present, Value::Name(_)) || self.value.cmp(&present) != order);
        if present == self.value || is_excluded {
            return Ok(Outcome::Unchanged);
        }
        let name = match &self.value {
            Value::Number(seconds) if self.property == Property::TrashTime => {
                let (base, _trash_time) = derived::split(&class.class);
                derived::name(base, *seconds)
            }
            Value::Number(goal) => derived::name(&goal.to_string(), class.trash_retention_s),
            Value::Name(base) => {
                require(ClassName::parse(base).is_ok(), Errno::INVAL)?;
                derived::name(base, class.trash_retention_s)
            }
        };
        match call.access.set_class(object, &name, false) {
            Ok(0) => Ok(Outcome::Unchanged),
            Ok(_) => Ok(Outcome::Changed),
            // The masters' refusal has no code, so only its text tells that the class is unknown.
            Err(error) if error.root_cause().to_string().starts_with("no class is called") => {
                Err(std::io::Error::from(Errno::INVAL).into())
            }
            Err(error) => Err(error),
        }
    }
}

pub(super) fn set(call: &Call<'_>, property: Property) -> Result<ExitCode> {
    let label = property.label();
    let (typed, paths) = call.operands.split_first().with_context(|| format!("the {label} is missing"))?;
    let change = Change::parse(property, &typed.to_string_lossy())?;
    call::answer(paths, |object| {
        if !call.has('r') {
            let outcome = change.apply(call, object)?;
            require(outcome != Outcome::Denied, Errno::PERM)?;
            return Ok(if outcome == Outcome::Unchanged && change.only_if.is_some() {
                format!(" {label} not changed")
            } else {
                change.echo.clone()
            });
        }
        let counts = tally(call, object, |object| change.apply(call, object))?;
        let width = if property == Property::TrashTime { 23 } else { 27 };
        let lines = [
            (Outcome::Changed, format!("{label} changed:")),
            (Outcome::Unchanged, format!("{label} not changed:")),
            (Outcome::Denied, "permission denied:".into()),
        ];
        Ok(lines
            .map(|(outcome, what)| {
                format!(
                    "\n inodes with {what:width$}{}",
                    call.numbers.count(counts.get(&outcome).copied().unwrap_or(0))
                )
            })
            .concat())
    })
}
