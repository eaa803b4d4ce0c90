//! `server::start` with three nodes over TCP.

use std::{
    assert_matches,
    io::{self, Read},
    net::{SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use paxos::{
    Applied, ChangeError, Config, Error, Event, FileStorage, MembershipChange, MemoryStorage,
    NodeId, RequestError, Storage, StoredRecord, Tuning,
    server::{self, Events, Handle, MAX_PENDING_REQUESTS, Refused, ReplaceError, StartError},
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::examples::{TEST_TIMEOUT, free_addrs};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `test` alone. A child that another test starts would briefly hold its ports.
fn run(test: impl Future<Output = ()>) {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    simulator::in_own_process(|| runtime().block_on(test));
}

struct Server {
    id: NodeId,
    handle: Handle<usize>,
    events: Events<usize>,
}

type OpenStorage<'a> = &'a dyn Fn(NodeId) -> Box<dyn Storage + Send>;

fn memory(_: NodeId) -> Box<dyn Storage + Send> {
    Box::new(MemoryStorage::default())
}

async fn start(
    id: NodeId,
    addrs: &[SocketAddr],
    open: OpenStorage<'_>,
) -> Result<Server, StartError> {
    let ids = [1, 2, 3].map(NodeId);
    let tuning = Tuning {
        trailing_slots: 0,
        // A busy machine must not change the leader or fail a request.
        election_timeout: ELECTION_TIMEOUT,
        stall_timeout: TEST_TIMEOUT,
        ..Tuning::default()
    };
    let config = Config { tuning, request_timeout: TEST_TIMEOUT, ..Config::new(id, ids) };
    let starting = server::start(
        config.with_addresses(ids.into_iter().zip(addrs.to_vec())),
        None,
        open(id),
        Applied::NOTHING,
    );
    let (handle, events) = tokio::spawn(starting).await.unwrap()?;
    Ok(Server { id, handle, events })
}

/// Starts three nodes, and returns them with the leader first.
async fn start_group(addrs: &[SocketAddr], open: OpenStorage<'_>) -> [Server; 3] {
    let mut group = Vec::new();
    for id in (1..=3).map(NodeId) {
        group.push(start(id, addrs, open).await.unwrap());
    }
    let leads = |id| group.iter().all(|server| server.handle.leader() == Some(id));
    wait_until(&|| (1..=3).map(NodeId).any(leads)).await;
    group.sort_by_key(|server| server.handle.leader() != Some(server.id));
    group.try_into().ok().unwrap()
}

async fn wait_until(condition: &dyn Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TEST_TIMEOUT, wait).await.expect("the condition holds in time");
}

impl Server {
    async fn recv(&mut self) -> Result<Option<Event<usize>>, Error> {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            match timeout_at(deadline, self.events.recv()).await.expect("an event in time") {
                Ok(Some(
                    Event::LeaderChanged { .. } | Event::MembershipChanged { client: None, .. },
                )) => {}
                other => return other,
            }
        }
    }

    async fn next(&mut self) -> Event<usize> {
        self.recv().await.unwrap().expect("the node is running")
    }

    /// Expects a committed command, and returns its index.
    async fn committed(&mut self, expected: &[u8], expected_client: Option<usize>) -> u64 {
        match self.next().await {
            Event::Committed { index, command, client, .. } => {
                assert!(command == expected && client == expected_client, "{client:?}");
                index
            }
            other => panic!("{other:?}"),
        }
    }

    async fn stop(&mut self) {
        self.handle.stop();
        while self.recv().await.unwrap().is_some() {}
    }
}

#[test]
fn requests_are_answered_and_emptied_storage_is_refused() {
    run(async {
        let addrs = free_addrs();
        let [mut leader, mut second, mut third] = start_group(&addrs, &memory).await;
        let handle = leader.handle.clone();
        let largest = vec![7; 1 << 20];
        std::thread::scope(|scope| _ = scope.spawn(|| handle.propose(&largest[..], 1).unwrap()));
        assert_eq!(
            leader.committed(&largest, Some(1)).await,
            third.committed(&largest, None).await
        );
        handle.read(2).unwrap();
        assert_matches!(leader.next().await, Event::ReadReady { client: 2 });
        handle.propose(vec![0; 64 << 20], 3).unwrap();
        assert_matches!(
            leader.next().await,
            Event::Failed { client: 3, error: RequestError::TooLarge }
        );
        third.handle.read(4).unwrap();
        let redirect = RequestError::NotLeader(Some(leader.id));
        assert_matches!(
            third.next().await,
            Event::Failed { client: 4, error } if error == redirect
        );

        third.stop().await;
        assert_eq!(third.handle.read(5), Err(Refused::Stopped(5)));
        let mut emptied = start(third.id, &addrs, &memory).await.unwrap();
        assert_matches!(emptied.recv().await, Err(Error::StorageLost));
        assert_matches!(emptied.recv().await, Ok(None));

        second.committed(&largest, None).await;
        handle.transfer_leadership(second.id);
        wait_until(&|| handle.leader() == Some(second.id)).await;
        drop(leader);
        wait_until(&|| handle.read(6) == Err(Refused::Stopped(6))).await;
    });
}

#[test]
fn stopping_leader_hands_over_and_a_removed_member_stops() {
    run(async {
        let [mut leader, second, third] = start_group(&free_addrs(), &memory).await;
        leader.stop().await;
        let successor = leader.handle.leader().expect("the node has waited for its successor");
        let [mut new, mut other] =
            if second.id == successor { [second, third] } else { [third, second] };
        assert_eq!(new.id, successor);

        for (expected, node) in [(0, leader.id), (1, other.id)] {
            let membership = loop {
                new.handle.change_membership(expected, MembershipChange::Remove(node), 1).unwrap();
                match new.next().await {
                    Event::MembershipChanged { membership, .. } => break membership,
                    Event::Failed {
                        error: RequestError::Refused(ChangeError::Pending), ..
                    } => {}
                    other => panic!("{other:?}"),
                }
            };
            assert!(membership.is_retired(node));
        }
        assert_matches!(other.recv().await, Err(Error::Removed));
    });
}

#[test]
fn timing_dead_leader_is_replaced_before_the_election_timeout() {
    run(async {
        let [leader, second, _third] = start_group(&free_addrs(), &memory).await;
        let dead = leader.id;
        let died_at = Instant::now();
        drop(leader);
        wait_until(&|| second.handle.leader().is_some_and(|leader| leader != dead)).await;
        assert!(died_at.elapsed() < ELECTION_TIMEOUT / 2, "{:?}", died_at.elapsed());
    });
}

/// Starts a node that is no founder of the group.
async fn start_other(mut config: Config, address: &str) -> Server {
    config.tuning.election_timeout = ELECTION_TIMEOUT;
    let id = config.me;
    let config = config.with_addresses([(id, address)]);
    let (handle, events) = server::start(config, None, memory(id), Applied::NOTHING).await.unwrap();
    Server { id, handle, events }
}

#[test]
fn one_call_replaces_the_own_leading_node_or_a_dead_one_at_its_address() {
    run(async {
        let addrs = free_addrs();
        let address = free_addrs()[0].to_string();
        let [mut leader, second, mut third] = start_group(&addrs, &memory).await;
        let fourth = start_other(Config::join(NodeId(4)), &address).await;
        // The second call repeats a replacement that is complete.
        for handle in [&leader.handle, &second.handle] {
            handle.replace(leader.id, fourth.id, &address, TEST_TIMEOUT).await.unwrap();
        }
        assert_matches!(leader.recv().await, Err(Error::Removed));

        third.stop().await;
        let address = addrs[usize::from(third.id.0) - 1].to_string();
        let fifth = start_other(Config::join(NodeId(5)), &address).await;
        let handle = fourth.handle.clone();
        let call = async move { handle.replace(third.id, fifth.id, &address, TEST_TIMEOUT).await };
        tokio::spawn(call).await.unwrap().unwrap();
        let voters = || fifth.handle.status().consensus.membership.unwrap().voters.clone();
        wait_until(&|| voters().into_keys().eq([second.id, fourth.id, fifth.id])).await;
    });
}

#[test]
fn failed_replacement_names_its_cause() {
    run(async {
        let [leader, second, _third] = start_group(&free_addrs(), &memory).await;
        let [joining, foreign, closed] = free_addrs().map(|addr| addr.to_string());
        let new = NodeId(4);
        let unknown = NodeId(9);
        let joiner = start_other(Config::join(new), &joining).await;
        let result = joiner.handle.replace(leader.id, new, &joining, TEST_TIMEOUT).await;
        assert_eq!(result, Err(ReplaceError::NotAMember));
        let result = second.handle.replace(unknown, new, &joining, TEST_TIMEOUT).await;
        assert_eq!(result, Err(ReplaceError::Refused(ChangeError::NoSuchMember(unknown))));

        let founder = start_other(Config::new(new, [new]), &foreign).await;
        wait_until(&|| founder.handle.leader().is_some()).await;
        for (address, cause) in [(&foreign, "another group"), (&closed, closed.as_str())] {
            let replace =
                || second.handle.replace(leader.id, new, address, Duration::from_millis(100));
            // On a busy machine, the time may end before the first reply.
            let named =
                async { while !replace().await.unwrap_err().to_string().contains(cause) {} };
            timeout(TEST_TIMEOUT, named).await.expect(cause);
        }
        assert_eq!(leader.handle.status().consensus.membership.unwrap().number, 0);
    });
}

#[test]
fn slow_reader_costs_busy_and_a_short_delay_not_the_leadership() {
    run(async {
        let [mut leader, mut second, _third] = start_group(&free_addrs(), &memory).await;
        let ballot = leader.handle.status().consensus.ballot;
        for client in 0..MAX_PENDING_REQUESTS {
            leader.handle.propose(client.to_le_bytes(), client).unwrap();
        }
        // The leader commits everything, although none of its events is read.
        for client in 0..MAX_PENDING_REQUESTS {
            second.committed(&client.to_le_bytes(), None).await;
        }
        assert_eq!(leader.handle.propose("more", 0), Err(Refused::Busy(0)));
        for client in 0..MAX_PENDING_REQUESTS {
            leader.committed(&client.to_le_bytes(), Some(client)).await;
        }
        leader.handle.propose("more", 0).unwrap();
        leader.committed(b"more", Some(0)).await;
        assert_eq!(leader.handle.status().consensus.ballot, ballot);
    });
}

/// An endless source that counts the bytes read from it.
struct CountingReader(Arc<AtomicUsize>);

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.fetch_add(buffer.len(), SeqCst);
        io::repeat(7).read(buffer)
    }
}

#[test]
fn snapshot_arrives_no_faster_than_it_is_read() {
    run(async {
        const LEN: usize = 4 << 20;
        let addrs = free_addrs();
        let dir = TempDir::new().unwrap();
        let storage = |id: NodeId| -> Box<dyn Storage + Send> {
            let dir = dir.path().join(id.to_string());
            let config = wal::Config::small();
            if !dir.exists() {
                wal::NodeStorage::init(&dir, id, &config).unwrap();
            }
            Box::new(FileStorage::from(wal::NodeStorage::open(&dir, id, config).unwrap()))
        };
        let [mut leader, mut second, mut third] = start_group(&addrs, &storage).await;
        third.stop().await;
        let mut index = 0;
        for client in 0..20 {
            leader.handle.propose("missed", client).unwrap();
            index = leader.committed(b"missed", Some(client)).await;
        }
        leader.handle.compact(index);
        wait_until(&|| leader.handle.status().consensus.floor.0 > 0).await;
        second.stop().await;

        let mut third = start(third.id, &addrs, &storage).await.unwrap();
        assert_matches!(leader.next().await, Event::SnapshotRequested { by } if by == third.id);
        let sent = Arc::new(AtomicUsize::new(0));
        leader.handle.send_snapshot(third.id, index, CountingReader(sent.clone()).take(LEN as u64));
        wait_until(&|| sent.load(SeqCst) > 0).await;
        // Each command takes a round trip to the third node, which is time enough for another chunk.
        for client in 0..20 {
            leader.handle.propose("later", client).unwrap();
            leader.committed(b"later", Some(client)).await;
        }
        // One chunk waits in the channel and a window in the node. The sender reads one byte ahead.
        let limit = (1 + paxos::snapshot::MAX_WINDOW) * (256 << 10) + 1;
        assert!(sent.load(SeqCst) <= limit, "{sent:?} bytes were sent, and none was read");

        loop {
            let chunk = match third.next().await {
                Event::SnapshotChunk(chunk) => chunk,
                // The first proposals may have waited for the connection.
                Event::Committed { command, .. } if command == "missed" => continue,
                other => panic!("{other:?}"),
            };
            if chunk.is_last {
                assert_eq!((chunk.index, chunk.offset as usize + chunk.data.len()), (index, LEN));
                break;
            }
        }
        third.handle.snapshot_installed(index);
        third.committed(b"later", None).await;
    });
}

struct FailingStorage;

impl Storage for FailingStorage {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        Err(io::ErrorKind::Other.into())
    }

    fn write(&mut self, _: &[StoredRecord], _: u64) -> io::Result<()> {
        unreachable!("the storage did not load")
    }
}

#[test]
fn start_names_the_cause_of_a_failure() {
    run(async {
        let mut addrs = free_addrs();
        let result = start(NodeId(1), &addrs[..2], &memory).await;
        assert!(matches!(result, Err(StartError::NoAddress(NodeId(3)))));
        let result = start(NodeId(1), &addrs, &|_| Box::new(FailingStorage)).await;
        assert!(matches!(result, Err(StartError::Open(Error::Storage(_)))));
        let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
        addrs[0] = occupied.local_addr().unwrap();
        assert!(matches!(start(NodeId(1), &addrs, &memory).await, Err(StartError::Listen { .. })));
    });
}

#[test]
fn two_of_three_founders_serve_and_the_third_catches_up() {
    run(async {
        let ids = [1, 2, 3].map(NodeId);
        let addrs = free_addrs();
        let start = async |id| {
            let config = Config {
                can_found_with_majority: true,
                can_lead: id == ids[0],
                tuning: Tuning { election_timeout: ELECTION_TIMEOUT, ..Tuning::default() },
                request_timeout: TEST_TIMEOUT,
                ..Config::new(id, ids).with_addresses(ids.into_iter().zip(&addrs))
            };
            let (handle, events) =
                server::start(config, None, memory(id), Applied::NOTHING).await.unwrap();
            Server { id, handle, events }
        };

        let mut leader = start(ids[0]).await;
        let _follower = start(ids[1]).await;
        leader.handle.propose("a", 1).unwrap();
        leader.committed(b"a", Some(1)).await;
        start(ids[2]).await.committed(b"a", None).await;
    });
}

#[test]
fn leader_whose_program_hangs_hands_over_to_the_node_whose_program_reads() {
    run(async {
        let addrs = free_addrs();
        let ids = [1, 2, 3].map(NodeId);
        let mut servers = Vec::new();
        for id in ids {
            let config = Config::new(id, ids).with_addresses(ids.into_iter().zip(&addrs));
            let (handle, events) =
                server::start(config, None, memory(id), Applied::NOTHING).await.unwrap();
            servers.push(Server { id, handle, events });
        }
        wait_until(&|| servers[0].handle.leader().is_some()).await;
        let first = servers[0].handle.leader();
        let position = servers.iter().position(|server| Some(server.id) != first).unwrap();
        let Server { id, handle, mut events } = servers.remove(position);

        // The other two programs read nothing.
        let served = async {
            loop {
                for server in &servers {
                    server.handle.propose("unread", 0).unwrap();
                }
                handle.propose("mine", 1).unwrap();
                loop {
                    match events.recv().await.unwrap().unwrap() {
                        Event::Committed { client: Some(1), .. } => return,
                        Event::Failed { .. } => break,
                        _ => {}
                    }
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TEST_TIMEOUT, served).await.unwrap_or_else(|_| panic!("{id} never leads"));
    });
}

#[test]
fn replacement_waits_until_the_new_nodes_program_has_read_the_log() {
    run(async {
        let [old_address, address, _] = free_addrs().map(|addr| addr.to_string());
        let mut old = start_other(Config::new(NodeId(1), [NodeId(1)]), &old_address).await;
        for client in 0..100 {
            old.handle.propose("a", client).unwrap();
            old.committed(b"a", Some(client)).await;
        }

        let mut new = start_other(Config::join(NodeId(2)), &address).await;
        let replace = |time| old.handle.replace(old.id, NodeId(2), &address, time);
        // On a busy machine, the time may end before the learner has the log.
        let named = async {
            let time = Duration::from_millis(500);
            while !replace(time).await.unwrap_err().to_string().contains("n2 is behind") {}
        };
        timeout(TEST_TIMEOUT, named).await.unwrap();
        assert!(!old.handle.status().consensus.membership.unwrap().is_voter(new.id));

        for _ in 0..100 {
            new.committed(b"a", None).await;
        }
        replace(TEST_TIMEOUT).await.unwrap();
    });
}

#[test]
fn node_starts_again_at_once_after_each_way_of_stopping() {
    run(async {
        let dir = TempDir::new().unwrap();
        let id = NodeId(1);
        let config = Config::new(id, [id]).with_addresses([(id, free_addrs()[0])]);
        wal::NodeStorage::init(dir.path(), id, &wal::Config::small()).unwrap();
        for round in 0..9 {
            let storage = wal::NodeStorage::open(dir.path(), id, wal::Config::small()).unwrap();
            let storage = FileStorage::from(storage);
            let (handle, events) =
                server::start(config.clone(), None, storage, Applied::NOTHING).await.unwrap();
            let mut server = Server { id, handle, events };
            server.handle.propose("in progress", 0).unwrap();
            match round % 3 {
                0 => server.stop().await,
                1 => server.handle.stop(),
                _ => {}
            }
        }
    });
}

/// Tells the test of its first write, which then hangs until the test ends.
struct HangingStorage {
    is_writing: Arc<AtomicBool>,
    end: mpsc::Receiver<()>,
}

impl Storage for HangingStorage {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        Ok(Vec::new())
    }

    fn write(&mut self, _: &[StoredRecord], _: u64) -> io::Result<()> {
        self.is_writing.store(true, SeqCst);
        self.end.recv_timeout(TEST_TIMEOUT).map_err(io::Error::other)
    }
}

#[test]
fn dropping_a_node_does_not_wait_for_ever_for_its_storage() {
    run(async {
        let id = NodeId(1);
        let config = Config::new(id, [id]).with_addresses([(id, "127.0.0.1:0")]);
        let is_writing = Arc::new(AtomicBool::new(false));
        let (running, end) = mpsc::channel();
        let storage = HangingStorage { is_writing: is_writing.clone(), end };
        let node = server::start::<()>(config, None, storage, Applied::NOTHING).await.unwrap();
        wait_until(&|| is_writing.load(SeqCst)).await;
        drop(node);
        assert!(running.send(()).is_ok(), "the drop has waited until the write gave up");
    });
}
