//! Master group membership. It is part of the replicated state and changes only through log entries.

use mooseng_types::MasterId;

/// A master of the group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its node number and incarnation.
    pub id: MasterId,
    /// The display name.
    pub name: String,
    /// The address that its peers connect to.
    pub address: String,
    /// Whether it counts toward majorities; otherwise it is a learner, which only replicates.
    pub voter: bool,
    /// Whether it is a voter, or a learner to be promoted once it has caught up.
    pub wants_vote: bool,
}

/// The group of masters.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// Starts at 1 and increases with each forced recovery after a permanent loss of the majority. 0 before bootstrap.
    pub epoch: u64,
    /// The members, sorted by id, without duplicates.
    pub members: Vec<Member>,
}

impl Membership {
    fn ids(&self, voter: bool) -> Vec<MasterId> {
        self.members.iter().filter(|member| member.voter == voter).map(|member| member.id).collect()
    }

    /// Returns the voters.
    #[must_use]
    pub fn voters(&self) -> Vec<MasterId> {
        self.ids(true)
    }

    /// Returns the learners.
    #[must_use]
    pub fn learners(&self) -> Vec<MasterId> {
        self.ids(false)
    }

    /// The member with this id.
    #[must_use]
    pub fn get(&self, id: MasterId) -> Option<&Member> {
        let at = self.position(id).ok()?;
        self.members.get(at)
    }

    /// Returns the member with this configured [number](MasterId::number), in any incarnation. While an incarnation is
    /// being replaced there may be two; the lower id is returned.
    #[must_use]
    pub fn by_number(&self, number: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id.number() == number)
    }

    /// Adds a member, or replaces the one with its id.
    pub fn put(&mut self, member: Member) {
        match self.position(member.id) {
            Ok(at) => self.members[at] = member,
            Err(at) => self.members.insert(at, member),
        }
    }

    /// Removes a member, if present.
    pub fn remove(&mut self, id: MasterId) {
        if let Ok(at) = self.position(id) {
            self.members.remove(at);
        }
    }

    fn position(&self, id: MasterId) -> Result<usize, usize> {
        self.members.binary_search_by_key(&id, |member| member.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u16, incarnation: u32, voter: bool) -> Member {
        Member {
            id: MasterId::new(number, incarnation),
            name: format!("m{number}"),
            address: format!("host{number}:9421"),
            voter,
            wants_vote: true,
        }
    }

    #[test]
    fn members_stay_sorted_and_unique() {
        let mut group = Membership::default();
        for (number, incarnation, voter) in
            [(3, 1, true), (1, 1, false), (2, 0, true), (1, 1, true), (1, 2, false)]
        {
            group.put(member(number, incarnation, voter));
        }
        assert!(group.members.is_sorted_by_key(|member| member.id));
        assert_eq!(group.members.len(), 4);
        assert_eq!(group.voters(), [MasterId::new(2, 0), MasterId::new(1, 1), MasterId::new(3, 1)]);
        assert_eq!(group.learners(), [MasterId::new(1, 2)]);
        assert_eq!(group.by_number(3), Some(&member(3, 1, true)));
        assert_eq!(group.by_number(4), None);
        group.remove(MasterId::new(1, 1));
        group.remove(MasterId::new(1, 1));
        assert_eq!(group.get(MasterId::new(1, 1)), None);
        assert_eq!(group.get(MasterId::new(1, 2)), Some(&member(1, 2, false)));
        assert_eq!(group.members.len(), 3);
    }
}
