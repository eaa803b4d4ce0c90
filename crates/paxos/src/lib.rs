//! Multi-Paxos as a library: a group of nodes agrees on a log of commands.
//!
//! | to replicate | use |
//! |---|---|
//! | **a log**: you apply its commands, save your state and serve your clients | `paxos`, this crate |
//! | **a service**: your own state, with clients whose retries count once | `paxosrsm` (package `synod-paxosrsm`), which builds on it |
//!
//! A [`Node`] takes commands and its peers' messages, and returns [`Event`]s: messages to send, and
//! committed commands to apply. Your program supplies the loop, the transport and the state. Here
//! three threads replicate a counter:
//!
//! ```
//! use std::sync::mpsc::{Receiver, Sender, channel};
//!
//! use paxos::{Applied, Config, Error, Event, MemoryStorage, Message, Node, NodeId, RequestError};
//!
//! /// The channel on which a client waits for the new total.
//! type Client = Sender<Result<u64, RequestError>>;
//!
//! enum Input {
//!     Peer(Message),
//!     Add { amount: u64, client: Client },
//! }
//!
//! /// Runs the node `id`. `nodes` has the senders to the inboxes of the nodes 1, 2 and 3.
//! fn run(id: NodeId, inbox: &Receiver<Input>, nodes: &[Sender<Input>]) -> Result<(), Error> {
//!     let config = Config::new(id, [1, 2, 3].map(NodeId));
//!     let mut node = Node::open(config, MemoryStorage::default(), Applied::NOTHING)?;
//!     let mut total = 0;
//!     loop {
//!         // Wait for one input or for the node's next timer, then take what else has arrived.
//!         let first = inbox.recv_timeout(node.timeout());
//!         for input in first.into_iter().chain(inbox.try_iter().take(1000)) {
//!             match input {
//!                 Input::Peer(message) => node.receive(message),
//!                 Input::Add { amount, client } => node.propose(amount.to_le_bytes(), client),
//!             }
//!         }
//!
//!         while let Some(event) = node.poll()? {
//!             match event {
//!                 Event::Send(message) => {
//!                     let peer = &nodes[usize::from(message.to().0) - 1];
//!                     _ = peer.send(Input::Peer(message));
//!                 }
//!                 // Every node applies the command, but only the proposing node has its client.
//!                 Event::Committed { command, client, .. } => {
//!                     total += u64::from_le_bytes(command[..].try_into().expect("eight bytes"));
//!                     if let Some(client) = client {
//!                         _ = client.send(Ok(total));
//!                     }
//!                 }
//!                 Event::Failed { client, error } => _ = client.send(Err(error)),
//!                 _ => {} // For reads and snapshots, see `counter_tcp`.
//!             }
//!         }
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let (nodes, inboxes): (Vec<_>, Vec<_>) = (1..=3).map(|_| channel()).unzip();
//!     for (id, inbox) in (1..).zip(inboxes) {
//!         let nodes = nodes.clone();
//!         std::thread::spawn(move || run(NodeId(id), &inbox, &nodes).expect("the node runs"));
//!     }
//!
//!     // Only the leader takes commands, so try the nodes in turn.
//!     let (client, replies) = channel();
//!     for node in nodes.iter().cycle() {
//!         node.send(Input::Add { amount: 5, client: client.clone() })?;
//!         match replies.recv()? {
//!             Ok(total) => {
//!                 println!("the total is {total}");
//!                 break;
//!             }
//!             Err(RequestError::NotLeader(Some(_))) => {}
//!             Err(error) => return Err(error.into()),
//!         }
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Each *turn* of the loop passes in all input that has arrived, then calls [`Node::poll`] until it
//! returns `None`. The input of one turn shares one sync. A program that keeps its data also needs
//! a [`FileStorage`] and [snapshots](#restarts-and-snapshots).
//!
//! # Which interface to use
//!
//! | for | use | example |
//! |---|---|---|
//! | a replicated log over your own transport | [`Node`], on a thread of its own | `counter`, `counter_tcp`, `retries` |
//! | the same in tokio, with TCP included | [`server::start`] (feature `net`) | `async`, `replace` |
//! | writing the log on another thread, or supplying the clock | [`raw_node::RawNode`] | |
//! | separate agreements that you number, as in the 6.824 lab | [`Instances`] | `instances`, `instances_tarpc` |
//! | testing your state machine under faults | [`testing::simulate`] (feature `testing`) | |
//! | testing your [`Storage`] under power cuts | [`conformance`] (feature `testing`) | |
//!
//! Run an example with `cargo run -p paxos --example counter`. This crate is the only dependency
//! that you need; its package for the registry is named `synod-paxos`. Its default feature, `files`,
//! has [`FileStorage`] and [`SnapshotFile`]. Only the feature `net` builds tokio and tarpc.
//!
//! # Commands and reads
//!
//! **In which order do replies and commands arrive?** There is no separate reply. The `client` that
//! you pass to [`Node::propose`] is any value of yours, such as a channel's sender. It comes back
//! once: in [`Event::Committed`] with its command, or in [`Event::Failed`]. Apply the command, then
//! answer. All other nodes get the same command with `client: None`.
//!
//! **How does a batch become commands?** The node packs and unpacks batches itself, and returns one
//! event for each command. Its `index` is the same on all nodes and increases, but has gaps.
//! `command` shares the memory of its whole batch, so copy what your state keeps.
//!
//! **Which node takes requests?** Only the leader, also for reads. A follower fails them with
//! [`RequestError::NotLeader`], which names the leader. While no leader is known, requests wait for
//! up to [`Config::request_timeout`], then fail with `NotLeader(None)`. If a new group finds no
//! leader, [`Status::waiting_for`] lists the members that it still needs.
//!
//! **How do I read?** Call [`Node::read`], and answer from your state at [`Event::ReadReady`]. That
//! event follows every command that the read must see. Reading your state at any other time may
//! give a stale result, even on the leader.
//!
//! **How do I read on a follower or a learner?** Ask the leader only for an index, with a request of
//! your own. Such a read is linearizable too (Raft thesis, section 6.4):
//!
//! 1. **After** the read has arrived, the replica sends your request to [`Node::leader`]. Reads that
//!    are already waiting can share the request, but a later read needs a new request.
//! 2. The leader calls [`Node::read`]. At [`Event::ReadReady`], it replies with the `index` of the
//!    last command in its state. After [`Event::Failed`] or a timeout, the replica asks again.
//! 3. The replica answers from its own state once that state has reached the index, through
//!    [`Event::Committed`] or a snapshot. It may have reached the index already.
//!
//! For example, the leader replies with index 9 while the replica has applied index 7. The replica
//! must wait, because the reader may already know that command 9 was acknowledged.
//!
//! **What do I do after [`RequestError::OutcomeUnknown`]?** The command may have been committed, or
//! may be committed later, without its client. Propose it again only if your state recognizes a
//! repeat, for example by a client id and a sequence number in the command. The example `retries`
//! does that. After any other error the command was not applied, and a retry is safe.
//!
//! # The transport
//!
//! Carry each [`Message`] to the node [`Message::to`], and pass it to [`Node::receive`] there.
//! [`Message::write_to`] and [`Message::read_from`] frame it for a byte stream.
//!
//! A message may arrive late, out of order, twice or never; the node has its own timeouts. Never let
//! the loop wait for a peer: if a connection is down or its queue is full, drop the message.
//!
//! **Must I report a failed send?** No, but it shortens the pause after a leader's process dies.
//! Call [`Node::report_unreachable`] for each message whose connection broke or was refused, as
//! [`server`] does. By default the followers then campaign within 225 ms, not after 500 to 750 ms.
//!
//! **Can I use RPCs?** Yes. Send each message as a request with an empty response. To save calls, put
//! a message into a response to its recipient if [`Message::is_reply`] is true.
//!
//! # Restarts and snapshots
//!
//! **Must my state be durable?** Not until you call [`Node::compact`]. The log is durable, and
//! after a restart the node returns its commands again. A program may crash between any two calls.
//!
//! **What is `applied`?** This argument of [`Node::open`] names the last command in the state that you
//! start with: its `group` and its `index`, which come with each [`Event::Committed`]. Save this
//! [`Applied`] atomically with the state. For the initial state, pass [`Applied::NOTHING`].
//! `compact(index)` lets the node discard the commands up to `index`.
//!
//! **What if my saved state is damaged?** Keep the log, and open the node with the group's initial
//! state and `Applied::NOTHING`. With [`SnapshotFile`], the code below does that. The node keeps its
//! promises and votes, and fetches a peer's snapshot before it answers a request. If no peer
//! sends one, it reports [`Event::StateMissing`]; a group of one gets [`Error::StateTooOld`].
//!
//! **Why did `compact` discard nothing?** It keeps [`Tuning::trailing_slots`] batches, 1,024 by
//! default, for peers that lag a little. Set that option to 0 to see a snapshot in a small test.
//!
//! The log grows in memory and on disk until you compact it. A peer that has missed discarded
//! commands then needs your state as a *snapshot*. [`SnapshotFile`] does the file work:
//!
//! ```no_run
//! # use std::io::{Read, Write};
//! # use paxos::{Applied, Config, Event, FileStorage, Node, NodeId, SnapshotFile};
//! /// Returns the last command and the state of the latest snapshot.
//! fn restore(snapshots: &SnapshotFile) -> std::io::Result<(Applied, u64)> {
//!     let Some((applied, mut file)) = snapshots.read()? else { return Ok((Applied::NOTHING, 0)) };
//!     let mut total = [0; 8];
//!     file.read_exact(&mut total)?;
//!     Ok((applied, u64::from_le_bytes(total)))
//! }
//!
//! # let config = Config::new(NodeId(1), (1..=3).map(NodeId));
//! let storage = FileStorage::open("counter/log", config.me)?;
//! let mut snapshots = SnapshotFile::open("counter/snapshot")?;
//! let (mut applied, mut total) = restore(&snapshots)?;
//! let mut node = Node::open(config, storage, applied)?;
//! # node.read(());
//!
//! // In each turn:
//! while let Some(event) = node.poll()? {
//!     match event {
//!         // Also apply the command, as above.
//!         Event::Committed { group, index, .. } => applied = Applied { group, index },
//!         Event::CompactionDue => {
//!             snapshots.write(applied, |file| file.write_all(&total.to_le_bytes()))?;
//!             node.compact(applied.index);
//!         }
//!         Event::SnapshotRequested { by } => {
//!             if let Some((saved, file)) = snapshots.read()? {
//!                 node.send_snapshot(by, saved.index, file);
//!             }
//!         }
//!         Event::SnapshotChunk(chunk) => {
//!             let is_complete = snapshots.receive(chunk)?;
//!             if is_complete {
//!                 (applied, total) = restore(&snapshots)?;
//!                 node.snapshot_installed(applied.index);
//!             }
//!         }
//!         _ => {} // Handle the other events as above.
//!     }
//! }
//! # Ok::<(), paxos::Error>(())
//! ```
//!
//! **How large may the state be?** Its size does not matter to the node, and a program may take any
//! time to load a snapshot. But the sender keeps its log, in memory, until the receiver has caught up.
//! So [`Tuning::max_held_bytes`] (1 GiB) must exceed what the group writes in that time. Otherwise the
//! receiver starts over again and again, and both nodes log why. If you need minutes to make a
//! snapshot, answer the request at once, with a reader that returns `WouldBlock` until it has data.
//!
//! **What if a snapshot is unusable?** Keep your old state, and call [`Node::refuse_snapshot`] after
//! the last chunk. Do not pass that chunk to [`SnapshotFile::receive`], which would replace your saved
//! state. The node then asks another peer, and the same one again after a second at the earliest.
//!
//! **Can I start a node with the wrong state?** A state of another group gets [`Error::ForeignState`],
//! and an initial state with another [`Config::origin`] gets [`Error::OtherOrigin`]. An older state of
//! the same group is fine, and so is one that is ahead of the node's log. The node never sees your
//! state itself, so **it cannot detect**:
//!
//! - a state that does not match its `Applied`, or that was changed by anything but the commands;
//! - two different initial states that have the same `origin`, as they do if you leave it empty;
//! - the state of a node that [`force_membership`](Node::force_membership) has left behind, because the
//!   group keeps its identity;
//! - with [`Config::can_found_with_majority`], an earlier group with the same members and `origin`.
//!
//! **How do I found a new group from a saved state?** Indexes start again in a new group, so the old
//! `Applied` means nothing there. Give every member an empty storage, the same state, saved in a new
//! directory with `Applied::NOTHING`, and an [`origin`](Config::origin) that names this state. In such a
//! group, a member that finds no snapshot at all must not start: its initial state is not the empty one.
//!
//! ```
//! # use paxos::{Applied, SnapshotFile};
//! # let dir = tempfile::tempdir()?;
//! # let old_path = dir.path().join("old");
//! # let new_path = dir.path().join("new");
//! # SnapshotFile::open(&old_path)?.write(Applied { index: 700, ..Applied::NOTHING }, |file| file.write_all(b"state"))?;
//! let old_snapshots = SnapshotFile::open(old_path)?;
//! let (applied, mut state) = old_snapshots.read()?.expect("an intact snapshot");
//! assert!(applied.index > 0, "only the initial state is intact: take another member's snapshot");
//!
//! let mut new_snapshots = SnapshotFile::open(&new_path)?;
//! new_snapshots.write(Applied::NOTHING, |file| {
//!     std::io::copy(&mut state, file)?;
//!     Ok(())
//! })?;
//! # drop(new_snapshots);
//! # assert_eq!(SnapshotFile::open(new_path)?.read()?.map(|(saved, _)| saved.index), Some(0));
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! **Why is a node with emptied storage refused?** It has forgotten its promises and votes, so its
//! next vote could undo a committed command. The members note each other's storage at their first
//! start, which therefore **needs all of them**. A node that returns with other storage, such as a
//! new [`MemoryStorage`], gets [`Error::StorageLost`]. The others go on while they are a majority,
//! and can [replace](#changing-the-members) it. With [`Config::can_found_with_majority`], a majority
//! is enough for the first start, but an emptied storage can break agreement. The only founder of a
//! group has nobody to ask: with neither log nor state, it founds a new group.
//!
//! # Operating a group
//!
//! **What does a node log?** Through [`tracing`], with the target `paxos`: elections and their reasons,
//! changes of the members, and transfers of snapshots. Faults have the level `WARN` or `ERROR`, and name
//! their cause. One sentence appears at most three times a minute. A [`server`] also logs its
//! connections, with the target `net`.
//!
//! ```text
//! WARN paxos: n2 knows no leader, because n1 has not answered for an election timeout
//! INFO paxos: n2 started an election, because no voter that it reaches has a healthy leader
//! INFO paxos: n2 became the leader with ballot 2.2
//! WARN paxos: n2 cannot send a snapshot to n3: reading the snapshot has failed: bad page 7
//! ```
//!
//! **What if my program hangs or falls behind?** A program that stops calling `poll` is silent, and
//! another node takes over. If you apply commands on another thread, call [`Node::set_behind`] while
//! that thread lags; [`server`] does so while events stay unread. The leadership then goes to a node
//! that can serve.
//!
//! # Changing the members
//!
//! A [`Membership`] lists the *voters*, and the *learners*, which get the log but are not counted.
//! Memberships are numbered, and each follows from the last by one [`MembershipChange`]. Ask the
//! leader with [`Node::change_membership`], and pass the number in [`Status::membership`], so that a
//! repeated request cannot act twice. The client comes back in [`Event::MembershipChanged`], or in
//! [`Event::Failed`]. Commands wait while a change is being chosen, for about two round trips.
//!
//! | to | do |
//! |---|---|
//! | start a new node | open it with [`Config::join`], an empty storage and an id that was never used |
//! | add it | [`AddLearner`](MembershipChange::AddLearner), with the [`Status::member`] of that node |
//! | let it vote | [`Promote`](MembershipChange::Promote), which is refused until it has caught up |
//! | remove a member | [`Remove`](MembershipChange::Remove); if it runs, it ends with [`Error::Removed`] |
//! | replace a member | [`server::Handle::replace`]; with a `Node`, the three changes above as [`replace::Replacement`] plans them |
//! | change an address | [`Move`](MembershipChange::Move); your transport looks up [`Node::address`] |
//! | shut a leader down | [`Node::resign`], then poll until another node leads |
//! | keep a small voter from leading | turn its [`Config::can_lead`] off |
//!
//! **What does the new node start from?** From the state with which the founders started, their
//! [`Config::origin`], and `Applied::NOTHING`. **If that was a saved state, the new node needs it too.**
//! It then gets the log from its peers, or a snapshot if they have compacted theirs. See the example
//! `replace`.
//!
//! **Why was a change refused?** [`RequestError::Refused`] holds a [`ChangeError`]. Retry `Pending`
//! and `Lagging`, which has 0 slots if only the learner's program is behind. The leader also refuses a
//! change that would leave no healthy majority; [`Status::peers`] shows which member is silent or
//! behind. A leader that is asked to remove itself hands over and fails the request with `NotLeader`,
//! so ask its successor.
//!
//! **What if a majority is lost for good?** Then no change can be chosen. Stop all nodes, and call
//! [`Node::force_membership`] on the survivor with the highest [`Status::committed`]. It goes on as
//! the only voter, and you add new nodes. **Committed commands that it lacks are lost.** Never start
//! the other old nodes again: a majority of them that has not heard of this would go on as well.
//!
//! # Guarantees
//!
//! - **Agreement.** All nodes get the same commands in the same order, despite crashes, concurrent
//!   leaders and network faults. Each proposal is committed at most once.
//! - **Durability.** A committed command is durable on a majority of the voters.
//! - **Linearizable reads.** A read sees every command that any node had applied when it started.
//! - **Progress.** Commands are committed while most voters are up, connected and able to write,
//!   and one of those voters [can lead](Config::can_lead).
//!
//! # Assumptions
//!
//! - Nodes may crash but are not Byzantine. The transport neither alters nor forges messages.
//! - A [`Storage`] keeps what it reported as durable. Never restore it from an older copy. The
//!   peers usually notice that. If they do not, the nodes can diverge, which [`tracing`] may report.
//! - With [`Config::can_found_with_majority`], no founder returns with an emptied storage.
//! - Clocks never affect what is committed. They affect reads only with [`Config::leader_lease`].
//!
//! # Limits
//!
//! - A group has at most 15 voters and 4 learners. They change one at a time, and the group of
//!   [`Instances`] never changes. Quorums are always majorities.
//! - A command has at most 1 MiB. The log since the last [`Node::compact`] is also in memory.
//! - Only the leader serves requests, so a [read on another node](#commands-and-reads) needs a message
//!   of your own to the leader.
//! - There are no leader priorities. A voter either [can lead](Config::can_lead) or cannot.
//! - The default feature `files` needs Unix. With `default-features = false` and your own [`Storage`],
//!   the crate also compiles for Windows, where it has not been tested.
//! - Without default features, the crate also compiles for `wasm32-unknown-unknown`. That target has no
//!   clock and no randomness, so use a [`RawNode`](raw_node::RawNode) with a [`Config::seed`].
//! - The crate has not been used in production.
//!
//! # Compared with other libraries
//!
//! The other columns follow the source and documentation of exactly these versions.
//!
//! | | `paxos` | omnipaxos 0.2.4 | openraft 0.10.2 | raft-rs 0.7.0 |
//! |---|---|---|---|---|
//! | membership change while running | one voter at a time | by starting a new instance | several voters at once | several voters at once |
//! | learners (non-voting members) | yes | no | yes | yes |
//! | quorums other than majorities | no | yes | yes | a majority that spans zones |
//! | leadership transfer | yes | a node can try to take over | yes | yes |
//! | leader priorities | no | yes | no | yes |
//! | a voter that never leads | optional | only a low priority | optional, but a transfer overrides it | only a low priority |
//! | reads under a leader lease | optional | no | optional | optional |
//! | linearizable reads on followers | the program asks the leader for an index | no | the program asks the leader for an index | yes |
//! | the log since the last snapshot | all in memory | read from the storage | read from the storage | read from the storage |
//! | storage interface | 2 required methods | 20 methods | 4 traits | 6 methods to read |
//! | persist before send is ensured by | types | blocking storage calls | the library | the program |
//! | a client's answer | comes with its command | the program searches the log | a future | the program keeps a map |
//! | snapshots | streamed | in one message | by the program's transport | in one message |
//! | the first start needs | all members, or optionally a majority | a quorum | a quorum | a majority |
//! | member with an emptied disk | is refused; with that option, a founder can vote | can vote | can vote | can vote |
//!
//! Products on openraft use four things that `paxos` lacks:
//!
//! - **A log that is read back from the disk.** Here a lagging peer is served from memory or by a snapshot.
//! - **Ids of 64 bits, or reused ones.** A [`NodeId`] has 16 bits, and a removed id is retired for good.
//! - **More than four learners.**
//! - **Demotion.** A voter cannot become a learner again. Remove it, and add a node with a new id.
//!
//! # Where to read on
//!
//! [`agreement`] explains the rules of the protocol and holds their code. The [`core`] decides when
//! to apply them. Programs need neither. Between the two, read the example `multi_paxos`: a whole
//! node in one file.
//!
//! The source has three more folders. `production/` has [`founding`], [`notice`], [`replace`] and
//! [`snapshot`], which `paxosrsm` uses too. `library/` has [`Node`] and the other interfaces of this
//! page, which the datastore does not use. `testing/` has the simulated group and the suite for storages.

// The text above links to the items of all features.
#![cfg_attr(
    not(all(feature = "files", feature = "net", feature = "testing")),
    allow(rustdoc::broken_intra_doc_links)
)]

pub mod agreement;
mod config;
#[cfg(all(feature = "testing", feature = "files"))]
#[path = "testing/conformance.rs"]
pub mod conformance;
pub mod core;
mod library;
mod production;
#[cfg(feature = "testing")]
pub mod testing;
mod value;

pub use agreement::{ChangeError, GroupIdentity, Member, Membership, MembershipChange, Slot};
pub use bytes::Bytes;
pub use config::{Config, ConfigError, MAX_COMMAND_BYTES, MAX_VALUE, Mode, Tuning};
pub use core::{Fate, PeerHealth, RequestError, Status};
#[cfg(feature = "net")]
pub use library::server;
pub use library::{
    applied::Applied,
    error::Error,
    event::{Event, NodeStatus},
    instances::Instances,
    message::{Message, SnapshotChunk},
    node::Node,
    raw_node,
    storage::{MemoryStorage, Storage, StoredRecord},
};
#[cfg(feature = "files")]
pub use library::{file_storage::FileStorage, snapshot_file::SnapshotFile};
pub use production::{founding, notice, replace, snapshot};
pub use protocol::{DiskHealth, DiskId, NodeId, Rng, Time};
pub use value::Value;
/// The crate below [`FileStorage`], for its options.
#[cfg(feature = "files")]
pub use wal;

/// Makes the program in the README a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
