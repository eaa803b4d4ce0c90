//! The recipe for linearizable reads on followers and learners, from the front page of the crate.

use super::*;

const READER: u32 = 7;

/// Step 2: returns the index that the program of `leader` had applied at `ReadReady`, if that came.
fn read_index(group: &mut Group, leader: usize) -> Option<u64> {
    group.node(leader).read(READER);
    group.run(10);
    let mut applied = 0;
    for event in &group.members[leader].events {
        match event {
            Event::Committed { index, .. } => applied = *index,
            Event::ReadReady { client: READER } => return Some(applied),
            _ => {}
        }
    }
    None
}

/// Step 3: returns the earliest answer that `replica` may give. Its state is its last command.
fn answer(replica: &Member, read_index: u64) -> Option<Bytes> {
    let mut states = replica.committed().into_iter();
    states.find(|state| state.index >= read_index).map(|state| state.command)
}

#[test]
fn lagging_follower_or_learner_answers_once_it_has_applied_the_read_index() {
    for is_learner in [false, true] {
        let (mut group, [leader, follower, _]) = Group::elect(|_| {});
        let (learner, add) = group.join();
        assert_eq!(group.change(leader, add), Ok(1));
        let replica = if is_learner { learner } else { follower };
        group.commit(leader, &["old"]);
        group.isolate(replica);
        group.node(leader).propose("earlier in the batch", 0);
        group.commit(leader, &["new"]);
        // The last slot holds no command, and the read must not wait for one.
        let (_, add) = group.join();
        assert_eq!(group.change(leader, add), Ok(2));

        let index = read_index(&mut group, leader).unwrap();
        assert_eq!(group.members[replica].commands(), ["old"]);
        assert_eq!(answer(&group.members[replica], index), None);
        group.heal();
        group.run(2000);
        assert_eq!(answer(&group.members[replica], index).unwrap(), "new");
    }
}
