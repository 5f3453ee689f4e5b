//! Label expressions: conditions on a server's labels and region.

use std::fmt;

use crate::label::{Label, Labels};

/// A condition on a server's labels, in canonical form: an "and" or "or" node has at least two children, none of its
/// own kind.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LabelExpression(Node);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Node {
    Any,
    Has(Label),
    In(Box<str>),
    Not(Box<LabelExpression>),
    All(Vec<LabelExpression>),
    AnyOf(Vec<LabelExpression>),
}

impl LabelExpression {
    /// Any server.
    pub const ANY: Self = Self(Node::Any);

    pub(super) const fn has(label: Label) -> Self {
        Self(Node::Has(label))
    }

    pub(super) fn in_region(region: &str) -> Self {
        Self(Node::In(region.into()))
    }

    /// Negates an expression; double negation cancels.
    pub(super) fn not(of: Self) -> Self {
        match of.0 {
            Node::Not(inner) => *inner,
            other => Self(Node::Not(Box::new(Self(other)))),
        }
    }

    pub(super) fn all(operands: Vec<Self>) -> Self {
        let flat = |operand: Self| match operand.0 {
            Node::All(inner) => inner,
            other => vec![Self(other)],
        };
        Self::join(operands.into_iter().flat_map(flat).collect(), Node::All)
    }

    pub(super) fn any_of(operands: Vec<Self>) -> Self {
        let flat = |operand: Self| match operand.0 {
            Node::AnyOf(inner) => inner,
            other => vec![Self(other)],
        };
        Self::join(operands.into_iter().flat_map(flat).collect(), Node::AnyOf)
    }

    /// Joins operands by a node of this `kind`. A single operand stands for itself, and none for any server.
    fn join(mut operands: Vec<Self>, kind: fn(Vec<Self>) -> Node) -> Self {
        match operands.pop() {
            Some(last) if operands.is_empty() => last,
            Some(last) => {
                operands.push(last);
                Self(kind(operands))
            }
            None => Self::ANY,
        }
    }

    /// Whether the expression is `*`.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.0 == Node::Any
    }

    /// Whether a server with these labels and without a region matches.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.matches_in(labels, "")
    }

    /// Whether a server with these labels in this region matches.
    #[must_use]
    pub fn matches_in(&self, labels: &Labels, region: &str) -> bool {
        match &self.0 {
            Node::Any => true,
            Node::Has(label) => labels.has(label),
            Node::In(name) => **name == *region,
            Node::Not(inner) => !inner.matches_in(labels, region),
            Node::All(operands) => operands.iter().all(|operand| operand.matches_in(labels, region)),
            Node::AnyOf(operands) => operands.iter().any(|operand| operand.matches_in(labels, region)),
        }
    }

    /// Whether a server in this region matches, given suitable labels. A contradiction between labels is not noticed.
    #[must_use]
    pub fn may_match_in(&self, region: &str) -> bool {
        self.may_be(true, region)
    }

    /// Returns the expression with every term that names a region taken as true.
    pub(super) fn without_regions(&self) -> Self {
        let relaxed = |operands: &[Self]| operands.iter().map(Self::without_regions).collect::<Vec<_>>();
        match &self.0 {
            _ if self.regions().is_empty() => self.clone(),
            Node::All(operands) => {
                Self::all(relaxed(operands).into_iter().filter(|operand| !operand.is_any()).collect())
            }
            Node::AnyOf(operands) if !relaxed(operands).iter().any(Self::is_any) => {
                Self::any_of(relaxed(operands))
            }
            // This is a region, a negation that names one, or an "or" with an operand that has become true.
            _ => Self::ANY,
        }
    }

    /// Whether the expression can have this value in a region.
    fn may_be(&self, value: bool, region: &str) -> bool {
        let may_be = |operand: &Self| operand.may_be(value, region);
        match &self.0 {
            Node::Any => value,
            Node::Has(_) => true,
            Node::In(name) => (**name == *region) == value,
            Node::Not(inner) => inner.may_be(!value, region),
            Node::All(operands) if value => operands.iter().all(may_be),
            Node::AnyOf(operands) if !value => operands.iter().all(may_be),
            Node::All(operands) | Node::AnyOf(operands) => operands.iter().any(may_be),
        }
    }

    pub(super) fn regions(&self) -> Vec<&str> {
        match &self.0 {
            Node::Any | Node::Has(_) => Vec::new(),
            Node::In(name) => vec![name],
            Node::Not(inner) => inner.regions(),
            Node::All(operands) | Node::AnyOf(operands) => operands.iter().flat_map(Self::regions).collect(),
        }
    }

    /// Whether it is a region, or a label that is a word and not a capital letter.
    fn is_word(&self) -> bool {
        matches!(&self.0, Node::Has(label) if label.letter().is_none()) || matches!(self.0, Node::In(_))
    }

    /// Whether its text ends in a word, so that a letter directly after it would be read as part of that word.
    pub(super) fn ends_in_word(&self) -> bool {
        match &self.0 {
            Node::Not(inner) => inner.is_word(),
            _ => self.is_word(),
        }
    }

    /// Formats the expression as an operand that binds tighter than "or".
    fn fmt_tight(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if matches!(self.0, Node::AnyOf(_)) { write!(f, "[{self}]") } else { write!(f, "{self}") }
    }
}

impl fmt::Display for LabelExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Node::Any => f.write_str("*"),
            Node::Has(label) => write!(f, "{label}"),
            Node::In(region) => write!(f, "%{region}"),
            Node::Not(inner) if matches!(inner.0, Node::All(_)) => write!(f, "![{inner}]"),
            Node::Not(inner) => {
                f.write_str("!")?;
                inner.fmt_tight(f)
            }
            Node::All(operands) => {
                let mut word_before = false;
                for (index, operand) in operands.iter().enumerate() {
                    // Capital letters stand side by side, as in `AB`, but a word needs `&` between itself and a
                    // neighbour.
                    let joined = index > 0 && (word_before || operand.is_word());
                    f.write_str(if joined { "&" } else { "" })?;
                    operand.fmt_tight(f)?;
                    word_before = operand.ends_in_word();
                }
                Ok(())
            }
            Node::AnyOf(operands) => {
                for (index, operand) in operands.iter().enumerate() {
                    write!(f, "{}{operand}", if index == 0 { "" } else { "+" })?;
                }
                Ok(())
            }
        }
    }
}

impl fmt::Debug for LabelExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
