//! The order of work in a turn, and slow or failing disks.

use std::{io, time::Duration};

use paxos::{Applied, Config, Error, Event, Node, Storage, StoredRecord, Time, raw_node::Work};

use super::{Group, id};

#[test]
fn proposals_leave_before_the_write_and_votes_after_it() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    let now = group.now;
    for client in 0..10 {
        group.node(leader).propose("a", client);
    }
    for _ in 0..2 {
        assert_eq!(group.node(leader).deadline(), Time::ZERO);
        let Ok(Some(Work::Event(Event::Send(accept)))) = group.node(leader).poll(now) else {
            panic!("expected a message")
        };
        group.deliver([accept]);
    }
    let Ok(Some(Work::Disk(job))) = group.node(leader).poll(now) else { panic!("no job") };

    group.members[follower].is_disk_stalled = true;
    assert!(group.members[follower].turn(now).is_empty());
    group.members[follower].is_disk_stalled = false;
    let vote = group.members[follower].turn(now);
    group.deliver(vote);

    let leader = &mut group.members[leader];
    leader.turn(now);
    assert_eq!(leader.committed(), [], "the leader's own vote is not durable");
    leader.job = Some(job);
    leader.writes = 0;
    leader.turn(now);
    assert_eq!((leader.committed().len(), leader.writes), (10, 1));
}

#[test]
fn slow_disk_gets_one_larger_write() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    group.members[follower].writes = 0;
    group.members[follower].is_disk_stalled = true;
    group.commit(leader, &["a"; 5]);
    group.members[follower].is_disk_stalled = false;
    group.run(10);
    assert_eq!(group.members[follower].writes, 2);
}

#[test]
fn leader_whose_job_hangs_is_replaced() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    group.members[leader].is_disk_stalled = true;
    group.commit(leader, &["a"]);
    group.run(2000);
    assert_ne!(group.leader_of(follower), leader);
}

#[test]
fn turn_ends_although_each_send_takes_longer_than_a_heartbeat() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    let start = group.now;
    let times = (1..20).map(|i| start.plus(Duration::from_millis(100 * i)));
    let sends = times.take_while(|now| group.node(leader).poll(*now).unwrap().is_some()).count();
    assert_eq!(sends, 2);
}

#[test]
#[should_panic = "another node's job"]
fn job_from_before_a_restart_releases_nothing() {
    let mut group = Group::new(|_| {});
    let Ok(Some(Work::Disk(job))) = group.node(0).poll(Time::ZERO) else { return };
    let done = job.run(&mut group.members[0].storage).unwrap();
    group.restart(0, 0);
    let _new_job = group.node(0).poll(Time::ZERO);
    group.node(0).disk_done(done);
}

#[test]
fn node_stays_failed_after_a_failed_write() {
    struct FullDisk {
        writes: usize,
    }
    impl Storage for FullDisk {
        fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
            Ok(Vec::new())
        }
        fn write(&mut self, _: &[StoredRecord], _: u64) -> io::Result<()> {
            self.writes += 1;
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    let mut node =
        Node::open(Config::new(id(0), [id(0)]), FullDisk { writes: 0 }, Applied::NOTHING).unwrap();
    let _: &dyn Send = &node;
    for client in 0..3_u32 {
        node.propose("a", client);
        assert_eq!(node.timeout(), Duration::ZERO);
        let Err(Error::Storage(error)) = node.poll() else { panic!("the node continues") };
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
    assert_eq!(node.into_storage().writes, 1);
}
