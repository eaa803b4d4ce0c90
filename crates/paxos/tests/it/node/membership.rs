//! Changes of the membership, from the program's side.

use std::assert_matches;

use paxos::{ChangeError, DiskId, Membership, MembershipChange, PeerHealth};

use super::*;

/// The client of a change.
const ADMIN: u32 = 99;

impl Group {
    /// Starts a node that waits to be added, and returns the change that adds it.
    pub(super) fn join(&mut self) -> (usize, MembershipChange) {
        let new = self.members.len();
        let member = self.open(new, MemoryStorage::default(), 0);
        self.members.push(member);
        assert_eq!(self.node(new).status().consensus.member, None, "the disk id is not durable");
        self.run(0);
        (
            new,
            MembershipChange::AddLearner(
                id(new),
                self.node(new).status().consensus.member.unwrap(),
            ),
        )
    }

    fn membership(&mut self, member: usize) -> Membership {
        Membership::clone(&self.node(member).status().consensus.membership.unwrap())
    }

    /// Asks `leader` for a change, and returns the answer.
    #[track_caller]
    pub(super) fn change(
        &mut self,
        leader: usize,
        change: MembershipChange,
    ) -> Result<u64, RequestError> {
        let expected = self.membership(leader).number;
        let seen = self.members[leader].events.len();
        self.node(leader).change_membership(expected, change, ADMIN);
        self.run(300);
        let answer = self.members[leader].events[seen..].iter().find_map(|event| match event {
            Event::MembershipChanged { membership, client: Some(ADMIN) } => {
                Some(Ok(membership.number))
            }
            Event::Failed { client: ADMIN, error } => Some(Err(*error)),
            _ => None,
        });
        answer.expect("the change is answered")
    }

    fn health(&mut self, leader: usize, peer: usize) -> PeerHealth {
        let peers = self.node(leader).status().consensus.peers;
        peers.into_iter().find(|health| health.node == id(peer)).unwrap()
    }

    fn is_removed(&self, member: usize) -> bool {
        matches!(self.members[member].error, Some(Error::Removed))
    }
}

fn with_addresses(config: &mut Config) {
    config.addresses = (0..5).map(|member| (id(member), format!("old:{member}"))).collect();
}

#[test]
fn new_node_takes_the_place_of_a_dead_one_and_the_leader_can_then_fail() {
    let (mut group, [leader, dead, follower]) = Group::elect(|_| {});
    group.commit(leader, &["a"]);
    group.isolate(dead);
    let (new, add) = group.join();
    assert_eq!(group.change(leader, add), Ok(1));
    assert_eq!(group.change(leader, MembershipChange::Remove(id(dead))), Ok(2));
    assert_eq!(group.change(leader, MembershipChange::Promote(id(new))), Ok(3));
    group.commit(leader, &["b"]);

    group.isolate(leader);
    group.run(2000);
    assert!(group.is_removed(dead), "the old node is told once it returns");
    let successor = group.leader_of(follower);
    group.commit(successor, &["c"]);
    assert_eq!(group.members[new].commands(), ["a", "b", "c"]);
    group.restart(dead, 0);
    group.run(500);
    assert!(group.is_removed(dead), "and again after a restart");
}

/// The program may save a command while the node's first membership still waits for the disk.
#[test]
fn new_node_whose_state_is_ahead_of_its_first_membership_can_join() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    let applied = group.commit(leader, &["a"]);
    let (new, add) = group.join();
    group.restart(new, applied);
    assert_eq!(group.change(leader, add), Ok(1));
    group.commit(leader, &["b"]);
    group.run(300);
    assert_eq!(group.members[new].commands(), ["b"]);
}

#[test]
fn voter_that_has_restarted_since_a_removal_can_answer_the_removed_node() {
    let (mut group, [leader, ..]) = Group::elect(|config| {
        with_addresses(config);
        config.addresses.retain(|node, _| *node == config.me || config.members.contains(node));
    });
    let (new, add) = group.join();
    assert_eq!(group.change(leader, add), Ok(1));
    group.isolate(new);
    assert_eq!(group.change(leader, MembershipChange::Remove(id(new))), Ok(2));
    group.restart(leader, 0);
    assert_eq!(group.node(leader).address(id(new)), None);
    group.heal();
    group.run(1000);
    assert_eq!(group.node(leader).address(id(new)), Some("old:3"));
}

/// The lagging voter would refuse the membership, and no command may be proposed beside it.
#[test]
fn change_that_needs_the_vote_of_a_lagging_node_is_refused() {
    let (mut group, [leader, dead, lagging]) = Group::elect(|_| {});
    group.isolate(lagging);
    group.commit(leader, &["a"; 1100]);
    let is_fetch = |message: &Message| format!("{message:?}").contains("Fetch");
    group.hold = Box::new(move |message| is_fetch(message) || message.to() == id(dead));
    group.run(3000);
    let (_, add) = group.join();
    let refusal = group.change(leader, add);
    assert_matches!(refusal, Err(RequestError::Refused(ChangeError::NoMajority { .. })));
    group.commit(leader, &["b"]);
}

/// Without that voter, the group could not choose the change that corrects a wrong address.
#[test]
fn voter_that_the_majority_needs_moves_only_to_the_address_in_use() {
    let (mut group, [leader, dead, needed]) = Group::elect(with_addresses);
    group.isolate(dead);
    group.run(1000);
    let refusal =
        group.change(leader, MembershipChange::Move { node: id(needed), addr: "typo".into() });
    assert_eq!(
        refusal,
        Err(RequestError::Refused(ChangeError::NoMajority { unhealthy: id(dead) }))
    );
    let in_use = format!("old:{needed}");
    assert_eq!(
        group.change(leader, MembershipChange::Move { node: id(needed), addr: in_use }),
        Ok(1)
    );
}

#[test]
fn leader_hands_over_before_it_is_removed() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    let remove = MembershipChange::Remove(id(leader));
    assert_eq!(group.change(leader, remove.clone()), Err(RequestError::NotLeader(None)));
    let successor = group.leader_of(follower);
    assert_eq!(group.change(successor, remove), Ok(1));
    assert!(group.is_removed(leader));
}

#[test]
fn nodes_that_have_resigned_do_not_lead() {
    let (mut group, [leader, first, second]) = Group::elect(|_| {});
    group.node(first).resign();
    group.node(leader).resign();
    group.run(10);
    assert_eq!(group.leader_of(leader), second, "without an election timeout");
    group.isolate(second);
    group.run(3000);
    assert_eq!((group.node(leader).leader(), group.node(first).leader()), (None, None));
}

#[test]
fn wiped_member_is_reported_as_refused_and_cannot_join_under_its_id() {
    let (mut group, [leader, wiped, healthy]) = Group::elect(|_| {});
    group.commit(leader, &["a"]);
    group.run(100);
    assert_eq!(group.health(leader, wiped).lag, Some(0));
    group.members[wiped] = group.open(wiped, MemoryStorage::default(), 0);
    group.run(100);
    let health = group.health(leader, wiped);
    assert!(health.is_refused && health.lag.is_none(), "{health:?}");
    assert!(group.health(leader, healthy).last_contact < health.last_contact);

    group.configure = |config| config.members.clear();
    group.members[wiped] = group.open(wiped, MemoryStorage::default(), 0);
    group.run(500);
    assert_matches!(group.members[wiped].error, Some(Error::StorageLost));
    let add = MembershipChange::AddLearner(id(wiped), paxos::Member::new(DiskId(1), ""));
    assert_eq!(
        group.change(leader, add),
        Err(RequestError::Refused(ChangeError::IdUsed(id(wiped))))
    );
}

#[test]
fn newer_of_the_configured_and_the_moved_address_counts() {
    let (mut group, [leader, follower, _]) = Group::elect(with_addresses);
    let address = |group: &mut Group| {
        group.restart(follower, 0);
        group.run(0);
        group.node(follower).address(id(leader)).unwrap().to_owned()
    };

    assert_eq!(
        group.change(leader, MembershipChange::Move { node: id(leader), addr: "moved".into() }),
        Ok(1)
    );
    assert_eq!(address(&mut group), "moved", "an old configuration does no harm");

    let (new, add) = group.join();
    group.change(leader, add).unwrap();
    assert_eq!(group.node(new).address(id(leader)), Some("moved"), "nor on a new node");

    group.configure =
        |config| config.addresses = (0..3).map(|member| (id(member), "new".into())).collect();
    assert_eq!(address(&mut group), "new");
    group.configure = |_| {};
    assert_eq!(address(&mut group), "new", "the address is noted");

    assert_eq!(
        group.change(leader, MembershipChange::Move { node: id(leader), addr: "again".into() }),
        Ok(3)
    );
    assert_eq!(address(&mut group), "again");
    assert_eq!(
        group.change(leader, MembershipChange::Move { node: id(leader), addr: String::new() }),
        Ok(4)
    );
    assert_eq!(address(&mut group), "new", "an empty address never counts");
}

#[test]
fn current_address_overrides_an_earlier_move_but_not_a_later_one() {
    let (mut group, [leader, follower, _]) = Group::elect(|config| {
        with_addresses(config);
        config.are_addresses_current = true;
    });
    let configured = format!("old:{leader}");
    for moved in ["first", "second"] {
        group
            .change(leader, MembershipChange::Move { node: id(leader), addr: moved.into() })
            .unwrap();
        assert_eq!(group.node(follower).address(id(leader)), Some(moved));
        group.restart(follower, 0);
        group.run(1000);
        assert_eq!(group.node(follower).address(id(leader)), Some(configured.as_str()));
    }
}

#[test]
fn survivor_goes_on_alone_and_stops_the_old_majority_when_it_returns() {
    let (mut group, [leader, survivor, other]) = Group::elect(|_| {});
    group.commit(leader, &["a"]);
    group.isolate(survivor);
    group.commit(leader, &["lost"]);
    assert!(group.node(survivor).force_membership());
    group.run(1000);
    group.commit(survivor, &["b"]);
    assert_eq!(group.members[survivor].commands(), ["a", "b"]);

    group.heal();
    group.run(500);
    group.restart(other, 0);
    group.run(500);
    for member in [leader, other] {
        assert_matches!(group.members[member].error, Some(Error::LeftBehind));
    }
    let (new, add) = group.join();
    group.change(survivor, add).unwrap();
    group.change(survivor, MembershipChange::Promote(id(new))).unwrap();
    assert_eq!(group.members[new].commands(), ["a", "b"]);
}

/// A new command would get an index that the state has already, and be skipped.
#[test]
fn survivor_whose_state_is_ahead_of_its_log_is_refused() {
    let (mut group, [leader, survivor, _]) = Group::elect(|_| {});
    group.members[survivor].is_disk_stalled = true;
    let applied = group.commit(leader, &["a", "b", "c"]);
    group.restart(survivor, applied);
    assert!(!group.node(survivor).force_membership());
}
