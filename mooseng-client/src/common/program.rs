//! The program that makes a call, as far as a mount can tell. A revoked lock fences the program that held it.

/// A calling program. The default may be any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Program {
    /// The process, if known; 0 if it is outside the mount's pid namespace.
    pub(crate) process: Option<u32>,
    pub(crate) uid: Option<u32>,
}

impl Program {
    /// Whether the two may be the same. Where their processes do not decide that, their users do.
    pub(crate) fn may_be(self, other: Self) -> bool {
        match self.process.zip(other.process) {
            None | Some((0, 0)) => self.uid.zip(other.uid).is_none_or(|(own, other)| own == other),
            Some((own, other)) => own == other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_without_a_visible_process_differ_by_user() {
        let of = |process, uid| Program { process, uid: Some(uid) };
        let all =
            [of(Some(7), 2), of(Some(8), 1), of(Some(0), 1), of(Some(0), 2), of(None, 1), Program::default()];
        assert_eq!(
            all.map(|program| program.may_be(of(Some(7), 1))),
            [true, false, false, false, true, true]
        );
        assert_eq!(
            all.map(|program| program.may_be(of(Some(0), 1))),
            [false, false, true, false, true, true]
        );
    }
}
