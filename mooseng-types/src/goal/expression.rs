//! Label expressions: conditions on a server's labels.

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

    /// Whether a server with these labels matches.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        match &self.0 {
            Node::Any => true,
            Node::Has(label) => labels.has(label),
            Node::Not(inner) => !inner.matches(labels),
            Node::All(operands) => operands.iter().all(|operand| operand.matches(labels)),
            Node::AnyOf(operands) => operands.iter().any(|operand| operand.matches(labels)),
        }
    }

    fn is_word(&self) -> bool {
        matches!(&self.0, Node::Has(label) if label.letter().is_none())
    }

    /// Whether a letter after it could be taken for part of its last word.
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
            Node::Not(inner) if matches!(inner.0, Node::All(_)) => write!(f, "![{inner}]"),
            Node::Not(inner) => {
                f.write_str("!")?;
                inner.fmt_tight(f)
            }
            Node::All(operands) => {
                let mut word_before = false;
                for (index, operand) in operands.iter().enumerate() {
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
