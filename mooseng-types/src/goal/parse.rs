//! Parses goals. The grammar is at the top of [`goal`](super).

use std::collections::BTreeSet;

use super::error::{GoalError, GoalProblem};
use super::{COPIES_MAX, Code, DATA_SHARDS, Distinguish, Goal, LabelExpression, NESTING_MAX, Strictness};
use crate::label::Label;
use crate::region::check_name;
use crate::replica::ReplicaId;

/// Parses a complete goal.
pub(super) fn goal(text: &str) -> Result<Goal, GoalError> {
    let mut parser = Parser { text, at: 0 };
    let code = if parser.takes(b'@') { Some(parser.code()?) } else { None };
    let copies = match code {
        Some(code) => parser.shards(code)?,
        None => parser.copies()?,
    };
    let distinguish = if parser.takes(b'/') { Some(parser.distinguish()?) } else { None };
    let strictness = if parser.takes(b':') { Some(parser.strictness()?) } else { None };
    if parser.peek().is_some() {
        return Err(parser.expected(match (&distinguish, &strictness) {
            (None, None) => "a label, or one of & + , / :",
            (Some(_), None) => ": or the end",
            (_, Some(_)) => "the end",
        }));
    }
    Ok(Goal { copies, code, distinguish, strictness })
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or("")
    }

    /// Skips spaces, and returns the next byte without consuming it. Some callers use it only to move `at` to that
    /// byte.
    fn peek(&mut self) -> Option<u8> {
        self.at += self.rest().bytes().take_while(|b| *b == b' ').count();
        self.rest().bytes().next()
    }

    /// Consumes the next byte if it is `byte`, and returns whether it did.
    fn takes(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn expected(&self, expected: &'static str) -> GoalError {
        GoalError::at(self.at, GoalProblem::Expected { expected, found: self.rest().chars().next() })
    }

    /// Consumes the bytes that satisfy `fits`.
    fn run(&mut self, fits: impl Fn(u8) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.bytes().take_while(|b| fits(*b)).count();
        self.at += length;
        rest.get(..length).unwrap_or("")
    }

    /// A number from 1 to `most`.
    fn number(&mut self, most: u8, exceeded: &GoalProblem) -> Result<u8, GoalError> {
        self.peek();
        let at = self.at;
        let digits = self.run(|b| b.is_ascii_digit());
        if digits.is_empty() {
            return Err(self.expected("a number"));
        }
        match digits.parse() {
            Ok(0) => Err(self.back_to(at).expected("a number above 0")),
            Ok(number) if number <= most => Ok(number),
            _ => Err(GoalError::at(at, exceeded.clone())),
        }
    }

    fn back_to(&mut self, at: usize) -> &Self {
        self.at = at;
        self
    }

    /// Parses the code after `@`: `8+2`, or the parity count alone.
    fn code(&mut self) -> Result<Code, GoalError> {
        let problem = |expected| GoalProblem::Expected { expected, found: None };
        let at = self.at;
        let first = self.number(ReplicaId::DATA_MAX, &problem("at most 32 data shards"))?;
        let too_much_parity = problem("at most 16 parity shards");
        let (data, parity) = if self.takes(b'+') {
            (first, self.number(ReplicaId::PARITY_MAX, &too_much_parity)?)
        } else {
            (DATA_SHARDS, first)
        };
        Code::new(data, parity).ok_or(GoalError::at(at, too_much_parity))
    }

    /// Parses the servers after a code: for all shards, or for data and parity shards.
    fn shards(&mut self, code: Code) -> Result<Vec<LabelExpression>, GoalError> {
        let data = if self.takes(b',') { self.servers()? } else { LabelExpression::ANY };
        let parity = if self.takes(b',') { self.servers()? } else { data.clone() };
        let repeat = |servers, shards: u8| std::iter::repeat_n(servers, shards.into());
        Ok(repeat(data, code.data()).chain(repeat(parity, code.parity())).collect())
    }

    fn servers(&mut self) -> Result<LabelExpression, GoalError> {
        if self.takes(b'*') { Ok(LabelExpression::ANY) } else { self.any(0) }
    }

    fn copies(&mut self) -> Result<Vec<LabelExpression>, GoalError> {
        let mut copies = Vec::new();
        loop {
            self.peek();
            let at = self.at;
            // 0 means that no number precedes the servers, which stands for one copy.
            let count = match self.peek() {
                Some(b'0'..=b'9') => usize::from(self.number(COPIES_MAX as u8, &GoalProblem::TooManyCopies)?),
                _ => 0,
            };
            let servers = match self.peek() {
                None | Some(b',' | b'/' | b':') if count > 0 => LabelExpression::ANY,
                _ => self.servers()?,
            };
            copies.extend(std::iter::repeat_n(servers, count.max(1)));
            if copies.len() > COPIES_MAX {
                return Err(GoalError::at(at, GoalProblem::TooManyCopies));
            }
            if !self.takes(b',') {
                return Ok(copies);
            }
        }
    }

    /// Parses operands joined by `+`, which means "or". `depth` counts the enclosing brackets and negations.
    fn any(&mut self, depth: usize) -> Result<LabelExpression, GoalError> {
        let mut operands = vec![self.all(depth)?];
        while self.takes(b'+') {
            operands.push(self.all(depth)?);
        }
        Ok(LabelExpression::any_of(operands))
    }

    /// Parses terms joined by "and", which binds tighter than "or".
    fn all(&mut self, depth: usize) -> Result<LabelExpression, GoalError> {
        let mut operands = vec![self.term(depth)?];
        loop {
            // "And" may be implicit, as in `AB`, but not between a word and another label: `ssdA` and `Assd` could be
            // one label, mistyped.
            let after_word = operands.last().is_some_and(LabelExpression::ends_in_word);
            match self.peek() {
                Some(b'&') => self.at += 1,
                Some(b'A'..=b'Z') if !after_word => {}
                Some(b'A'..=b'Z' | b'a'..=b'z') => {
                    return Err(self.expected("& between a word and another label"));
                }
                Some(b'!' | b'[' | b'(' | b'%') => {}
                _ => return Ok(LabelExpression::all(operands)),
            }
            operands.push(self.term(depth)?);
        }
    }

    fn term(&mut self, depth: usize) -> Result<LabelExpression, GoalError> {
        const TERM: &str = "a label, ! or [";
        // `closing` is the bracket that must end the term, with its text for an error; `None` for a negation.
        let closing = match self.peek() {
            Some(b'%') => return self.region(),
            Some(b'!') => None,
            Some(b'[') => Some((b']', "]")),
            Some(b'(') => Some((b')', ")")),
            _ => return self.label(TERM).map(LabelExpression::has),
        };
        if depth == NESTING_MAX {
            return Err(GoalError::at(self.at, GoalProblem::TooDeep));
        }
        self.at += 1;
        let Some((closing, name)) = closing else { return self.term(depth + 1).map(LabelExpression::not) };
        let inner = self.any(depth + 1)?;
        if self.takes(closing) { Ok(inner) } else { Err(self.expected(name)) }
    }

    /// Parses `%` and the name of a region.
    fn region(&mut self) -> Result<LabelExpression, GoalError> {
        self.at += 1;
        let at = self.at;
        let name = self.run(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        check_name(name).map_err(|_| GoalError::at(at, GoalProblem::Region))?;
        Ok(LabelExpression::in_region(name))
    }

    fn label(&mut self, expected: &'static str) -> Result<Label, GoalError> {
        self.peek();
        let at = self.at;
        let text = match self.peek() {
            Some(b'A'..=b'Z') => {
                self.at += 1;
                self.text.get(at..=at).unwrap_or("")
            }
            Some(b'a'..=b'z') => self.run(Label::is_allowed),
            _ => return Err(self.expected(expected)),
        };
        Label::parse(text).map_err(|_| GoalError::at(at, GoalProblem::Label))
    }

    /// Parses what follows `/`: a failure domain in brackets, as in `[RACK]`, or labels, as in `A-C+ssd`.
    fn distinguish(&mut self) -> Result<Distinguish, GoalError> {
        if self.takes(b'[') {
            let at = self.at;
            let found = match self.run(|b| b.is_ascii_alphabetic()).to_ascii_uppercase().as_str() {
                "IP" | "I" => Distinguish::Host,
                "RACK" | "R" => Distinguish::Rack,
                "REGION" => Distinguish::Region,
                _ => return Err(self.back_to(at).expected("IP, RACK or REGION")),
            };
            return if self.takes(b']') { Ok(found) } else { Err(self.expected("]")) };
        }
        let mut labels = BTreeSet::new();
        loop {
            let is_word = self.item(&mut labels)?;
            match self.peek() {
                Some(b'+') => self.at += 1,
                Some(b'A'..=b'Z') if !is_word => {}
                None | Some(b':') => return Ok(Distinguish::Labels(labels)),
                Some(_) => return Err(self.expected("a capital letter, + or :")),
            }
        }
    }

    /// Parses a label or a letter range. Returns whether it was a word.
    fn item(&mut self, labels: &mut BTreeSet<Label>) -> Result<bool, GoalError> {
        let first = self.label("[ or a label")?;
        let letter = first.letter();
        let from = match letter {
            Some(from) if self.takes(b'-') => from,
            _ => {
                labels.insert(first);
                return Ok(letter.is_none());
            }
        };
        self.peek();
        let at = self.at;
        let to = self.label("a capital letter")?.letter().filter(|to| *to >= from);
        let to = to.ok_or(GoalError::at(at, GoalProblem::Range))?;
        labels.extend((from..=to).filter_map(|letter| Label::parse(&char::from(letter).to_string()).ok()));
        Ok(false)
    }

    fn strictness(&mut self) -> Result<Strictness, GoalError> {
        self.peek();
        let at = self.at;
        let name = self.run(|b| b.is_ascii_alphabetic());
        Strictness::parse(name).ok_or_else(|| self.back_to(at).expected("loose, std or strict"))
    }
}
