//! Goals: the number of copies and the labels required of their servers. The syntax is MooseFS's label expressions,
//! with words in addition to single letters.
//!
//! ```text
//! goal        = wanted [ "/" distinguish ] [ ":" strictness ]
//! wanted      = copies { "," copies } | "@" code [ "," servers [ "," servers ] ]
//! code        = data "+" parity | parity                    @4+2: four data and two parity shards; @2 is @8+2
//! copies      = count [ servers ] | servers                 3BC: three copies, each on a server with B and with C
//! servers     = "*" | any                                   *: any server; 2 is 2*
//! any         = all { "+" all }                             one or the other
//! all         = term { [ "&" ] term }                       both; the & may be left out, but not beside a word
//! term        = label | "%" region | "!" term | "[" any "]" | "(" any ")"      2%eu,%us: two copies in eu, one in us
//! label       = "A" … "Z" | word                            AB is A and B; rack-friendly is one label
//! distinguish = "[IP]" | "[I]" | "[RACK]" | "[R]" | "[REGION]" | list      what no two copies may share
//! list        = item { [ "+" ] item }                       ABX-Z: copies on different ones of A, B, X, Y and Z
//! item        = label | "A" … "Z" "-" "A" … "Z"
//! strictness  = "loose" | "l" | "std" | "d" | "strict" | "s"
//! ```
//!
//! Spaces are allowed between tokens. The expressions after a code select the servers for all shards, or for data and
//! parity shards separately.

mod combine;
mod distinguish;
mod error;
mod expression;
mod parse;
mod strictness;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

pub use distinguish::Distinguish;
pub use error::{GoalError, GoalProblem};
pub use expression::LabelExpression;
pub use strictness::Strictness;

use crate::code::Code;
use crate::label::Labels;

/// Data shards of a code that gives only the parity count, as in MooseFS.
const DATA_SHARDS: u8 = 8;
/// Copies that a goal may ask for, as in MooseFS.
pub const COPIES_MAX: usize = 9;
/// Maximum length of a goal in bytes, both as given and as displayed.
pub const GOAL_LENGTH_MAX: usize = 255;
/// Maximum nesting of brackets and negations, which bounds recursion in parsing and matching.
pub const NESTING_MAX: usize = 8;

/// The requirements for a chunk's copies or shards.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Goal {
    copies: Vec<LabelExpression>,
    code: Option<Code>,
    distinguish: Option<Distinguish>,
    strictness: Option<Strictness>,
}

impl Goal {
    /// Copies on any servers: at least one and at most [`COPIES_MAX`].
    #[must_use]
    pub fn any(copies: u8) -> Self {
        let copies = usize::from(copies).clamp(1, COPIES_MAX);
        Self { copies: vec![LabelExpression::ANY; copies], code: None, distinguish: None, strictness: None }
    }

    /// The shards of a code on any servers.
    #[must_use]
    pub fn any_shards(code: Code) -> Self {
        Self { copies: vec![LabelExpression::ANY; code.shards().into()], code: Some(code), ..Self::any(1) }
    }

    /// Returns the server requirement of each copy (1 to [`COPIES_MAX`]) or, with a code, of each shard.
    #[must_use]
    pub fn copies(&self) -> &[LabelExpression] {
        &self.copies
    }

    /// Returns the erasure code, or `None` for full copies.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        self.code
    }

    /// Returns the goal for content being written: enough full copies to survive as many losses as the code does.
    #[must_use]
    pub fn while_written(&self) -> Self {
        let Some(code) = self.code else { return self.clone() };
        let count = (usize::from(code.parity()) + 1).min(COPIES_MAX);
        // The shards need at least as many servers.
        let copies = self.copies.iter().cycle().take(count).cloned().collect();
        Self { copies, code: None, ..self.clone() }
    }

    /// Returns the goal restricted to the shards with the same server requirement as shard `index`, and their indexes.
    /// Shards count from 1.
    #[must_use]
    pub fn shard_group(&self, index: u8) -> (Self, Vec<u8>) {
        let required = self.copies.get(usize::from(index).saturating_sub(1)).unwrap_or(&LabelExpression::ANY);
        let group = (1..=u8::MAX).zip(&self.copies).filter(|(_, copy)| *copy == required);
        let (indexes, copies): (Vec<u8>, Vec<LabelExpression>) =
            group.map(|(index, copy)| (index, copy.clone())).unzip();
        (Self { copies, ..self.clone() }, indexes)
    }

    /// Returns the goal with a second copy, on any server, if it has only one.
    #[must_use]
    pub fn with_second_copy(mut self) -> Self {
        if self.copies.len() == 1 {
            self.copies.push(LabelExpression::ANY);
        }
        self
    }

    /// Returns the goal for chunks that stay in one region. It keeps the number of copies and their labels, and drops
    /// the conditions on regions that cannot be met there.
    #[must_use]
    pub fn within(mut self, region: &str) -> Self {
        for copy in self.copies.iter_mut().filter(|copy| !copy.may_match_in(region)) {
            *copy = copy.without_regions();
        }
        self.distinguish.take_if(|rule| *rule == Distinguish::Region);
        self
    }

    /// Returns the regions that the goal names, possibly repeated.
    #[must_use]
    pub fn regions(&self) -> Vec<&str> {
        self.copies.iter().flat_map(LabelExpression::regions).collect()
    }

    /// What no two copies may share.
    #[must_use]
    pub fn distinguish(&self) -> Option<&Distinguish> {
        self.distinguish.as_ref()
    }

    /// Returns the policy for copies without a matching server; `None` defers to the class.
    #[must_use]
    pub fn strictness(&self) -> Option<Strictness> {
        self.strictness
    }

    /// Whether a server with these labels matches any copy.
    #[must_use]
    pub fn wants(&self, labels: &Labels) -> bool {
        self.copies.iter().any(|copy| copy.matches(labels))
    }

    /// Whether a server with these labels in this region matches any copy.
    #[must_use]
    pub fn wants_in(&self, labels: &Labels, region: &str) -> bool {
        self.copies.iter().any(|copy| copy.matches_in(labels, region))
    }
}

impl Goal {
    fn fmt_copies(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, run) in self.copies.chunk_by(PartialEq::eq).enumerate() {
            f.write_str(if index == 0 { "" } else { "," })?;
            match run {
                [one] => write!(f, "{one}")?,
                [one, ..] if one.is_any() => write!(f, "{}", run.len())?,
                [one, ..] => write!(f, "{}{one}", run.len())?,
                [] => {}
            }
        }
        Ok(())
    }

    fn fmt_shards(&self, f: &mut fmt::Formatter<'_>, code: Code) -> fmt::Result {
        write!(f, "@{code}")?;
        match (self.copies.first(), self.copies.last()) {
            (Some(data), Some(parity)) if data != parity => write!(f, ",{data},{parity}"),
            (Some(all), _) if !all.is_any() => write!(f, ",{all}"),
            _ => Ok(()),
        }
    }
}

impl FromStr for Goal {
    type Err = GoalError;

    fn from_str(text: &str) -> Result<Self, GoalError> {
        if text.len() > GOAL_LENGTH_MAX {
            return Err(GoalError::at(GOAL_LENGTH_MAX, GoalProblem::TooLong));
        }
        let goal = parse::goal(text)?;
        // The displayed form must parse again and may be longer than the input: `:l` is shown as `:loose`.
        if goal.to_string().len() > GOAL_LENGTH_MAX {
            return Err(GoalError::at(text.len(), GoalProblem::TooLong));
        }
        Ok(goal)
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code {
            Some(code) => self.fmt_shards(f, code)?,
            None => self.fmt_copies(f)?,
        }
        if let Some(distinguish) = &self.distinguish {
            write!(f, "/{distinguish}")?;
        }
        if let Some(strictness) = self.strictness {
            write!(f, ":{strictness}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
