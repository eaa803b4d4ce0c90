//! The rules that the lab names, each with its paper and the file that implements it.

use simulator::observation::Rule;

macro_rules! rules {
    ($($constant:ident: $name:literal, $paper:literal, $file:literal, $text:literal;)*) => {
        $(pub(crate) const $constant: Rule =
            Rule { name: $name, text: $text, paper: $paper, file: $file };)*
        /// All rules.
        pub const ALL: &[Rule] = &[$($constant),*];
    };
}

rules! {
    SYNC: "Persist before send", "Gray and Reuter, Transaction Processing, chapter 9", "wal/src/writer.rs",
        "A reply waits until the records before it are durable. One sync covers all records that \
         were appended before the sync began.";
    PREPARE: "Phase 1a: prepare", "Paxos Made Simple, sections 2.2 and 2.5",
        "paxos/src/agreement/proposer.rs",
        "A candidate picks a ballot above all that it has seen, and saves it before it asks for \
         promises. Ballot 2.1 is round 2 of n1.";
    PROMISE: "Phase 1b: promise", "Paxos Made Simple, section 2.2", "paxos/src/agreement/acceptor.rs",
        "An acceptor promises to refuse lower ballots, and reports its votes. The reply waits for \
         the disk, so that no restart undoes the promise.";
    LEAD: "A majority elects", "Paxos Made Simple, section 3", "paxos/src/agreement/proposer.rs",
        "With the promises of a majority a candidate leads, for all slots at once. Any two \
         majorities share a node, so it has heard of every value that may be chosen.";
    REPROPOSE: "Propose the reported value", "Paxos Made Simple, section 2.2 (P2c)",
        "paxos/src/agreement/proposer.rs",
        "If a promise reports a vote, that value may be chosen already, and the leader cannot tell. \
         So it proposes the reported value with the highest ballot.";
    FILL: "Fill gaps with no-ops", "Paxos Made Simple, section 3", "paxos/src/core/replication.rs",
        "A new leader proposes a no-op in a slot for which no promise reports a command, so that \
         later slots can be applied.";
    PROPOSE: "Phase 2a: propose", "Paxos Made Simple, section 2.2", "paxos/src/agreement/proposer.rs",
        "A leader proposes one value in each slot, and votes for it like any other acceptor.";
    VOTE: "Phase 2b: vote", "Paxos Made Simple, section 2.2", "paxos/src/agreement/acceptor.rs",
        "An acceptor votes for a proposal unless it has promised a higher ballot. The reply waits \
         for the disk.";
    REFUSE: "Keep the promise", "Paxos Made Simple, section 2.2", "paxos/src/agreement/acceptor.rs",
        "An acceptor refuses every ballot below its promise. A proposer that hears of a higher \
         ballot gives up its own.";
    CHOOSE: "A majority chooses", "Paxos Made Simple, section 2.2", "paxos/src/agreement/proposer.rs",
        "A value is chosen once a majority has durable votes for it at one ballot. It never changes \
         again.";
    LEARN: "Learn from the leader", "Paxos Made Simple, section 2.3", "paxos/src/agreement/chosen_log.rs",
        "The leader's next message says which of its proposals are chosen. A follower that lacks \
         one fetches it.";
    RECONFIGURE: "One voter at a time", "Raft thesis, sections 4.1 and 4.2.1",
        "paxos/src/core/change.rs",
        "A membership is chosen in a slot, and differs from the last by at most one voter, so their \
         majorities overlap. A new node first catches up as a learner.";
    READ_INDEX: "Confirm the leadership for a read", "Raft thesis, section 6.4",
        "paxos/src/core/read_index.rs",
        "A leader may have been replaced without knowing it. It answers a read only after a \
         majority has confirmed its ballot. Nothing is written to disk.";
    FORWARD: "Only the leader proposes", "Raft thesis, section 6.2", "paxosrsm/src/core.rs",
        "A follower passes a request on to the leader. If it knows none, the client tries again.";
    APPLY: "Apply in log order", "Paxos Made Simple, section 3", "paxosrsm/src/core/application.rs",
        "Every replica applies the chosen commands in the order of their slots, so all reach the \
         same state.";
    SESSION: "At most once", "Raft thesis, section 6.3", "paxosrsm/src/sessions.rs",
        "A retry has the number of the first attempt. The state includes each client's latest \
         number and response, so every replica recognizes it.";
    SNAPSHOT: "A snapshot replaces the log", "Raft thesis, section 5.1",
        "paxosrsm/src/core/snapshots.rs",
        "A replica drops slots only after a durable snapshot of its state covers them.";
    DOWNLOAD: "Catch up from a snapshot", "Raft thesis, section 5.1", "paxosrsm/src/core/download.rs",
        "A replica that needs slots which its peer has dropped downloads the peer's snapshot, and \
         continues with the log after it.";

    ASSIGN: "Configurations", "MIT 6.824, lab on sharding", "shardmaster/src/state_machine.rs",
        "The shardmaster numbers the assignments of shards to groups. It moves no data: each group \
         polls for the next configuration.";
    ADOPT_CONFIG: "A group's own log decides", "MIT 6.824, lab on sharding",
        "shardkv/src/group/migration.rs",
        "A group adopts one configuration at a time, through its log. The old owner of a shard \
         goes on serving it while the new one copies it.";
    COPY: "Serve only a complete shard", "MIT 6.824, lab on sharding", "shardkv/src/transfer.rs",
        "The new owner copies the keys, then the changes. After the freeze come the sessions, and what \
         a higher layer keeps in the shard. The last chunk starts the service.";
    FREEZE: "One owner at a time", "MIT 6.824, lab on sharding", "shardkv/src/group/migration.rs",
        "The old owner stops serving a shard at one slot of its log, before the new owner can start.";
    DROP: "Drop the old copy last", "MIT 6.824, lab on sharding", "shardkv/src/group/migration.rs",
        "The old owner keeps a frozen shard until the shardmaster knows that the new owner has it.";
    OWNER: "Check the owner in the log", "MIT 6.824, lab on sharding", "shardkv/src/group/write.rs",
        "A group checks that it serves a shard when it applies a request, not when it receives it. \
         A client that is refused asks the other group.";
    SHARD_SESSION: "Sessions move with their shard", "MIT 6.824, lab on sharding",
        "shardkv/src/group/write.rs",
        "A shard keeps the response to each write in the client's session. Whichever group serves \
         the shard can therefore answer a retry without applying the write again.";
    INSTALLED: "Groups report their progress", "MIT 6.824, lab on sharding",
        "shardmaster/src/state_machine.rs",
        "A group has installed a configuration once it has all the shards that the configuration \
         gives it. Each group reports this to the shardmaster.";
    TXN_VOTE: "A vote is a log entry", "Consensus on Transaction Commit, section 3",
        "txn2pc/src/commit/votes.rs",
        "Each shard votes once, in its group's log. With a yes it locks the keys, and can no longer \
         abort on its own.";
    DECIDE: "Commit only if all vote yes", "Consensus on Transaction Commit, section 3",
        "txn2pc/src/commit/coordinator.rs",
        "The decision is to commit if all shards of the transaction have voted yes, and to abort if \
         any shard has voted no. Every shard is told the decision.";
    FINISH: "Locks last until the decision", "Consensus on Transaction Commit, section 3",
        "txn2pc/src/commit/votes.rs",
        "A shard that has voted yes waits for the decision. It applies the writes after a commit, \
         discards them after an abort, and only then unlocks the keys.";
    RESOLVE: "Anyone can finish a transaction", "Consensus on Transaction Commit, section 4",
        "txn2pc/src/commit/recovery.rs",
        "If a transaction stays prepared, its group's leader asks the other shards for their votes, \
         and passes on the decision that follows from them.";
    FORCE_VOTE: "Force a vote before aborting", "Consensus on Transaction Commit, section 4",
        "txn2pc/src/commit/votes.rs",
        "A shard that has not voted could still vote yes on a late Prepare. To abort, a resolver \
         first makes it log a no.";
    QUEUE: "Wound-wait", "Rosenkrantz, Stearns and Lewis, 1978",
        "txn2pc/src/waiting/stuck.rs",
        "A request waits at the leader while its keys are locked. If it is older than the holder, \
         the holder is aborted unless it has all its votes, so no cycle lasts.";

    GRANT: "Grant in order", "The Chubby lock service, section 2.4", "lockmgr/src/table/lock.rs",
        "A lock has one exclusive holder (X) or any number of shared ones (S). Other requests \
         queue. Each grant has a higher fencing token than all before.";
    DEADLOCK: "Break a cycle of waits", "Gray and Reuter, Transaction Processing, section 7.11",
        "lockmgr/src/table/waits_for.rs",
        "The leader searches for a cycle after a request has waited a while, and the youngest \
         member of a cycle is refused.";
    LEASE: "Expiry is a log entry", "The Chubby lock service, sections 2.8 and 2.9",
        "lockmgr/src/state_machine/leader.rs",
        "Only the leader times the leases. A new leader starts them over, so a failover never \
         shortens one.";

    VIEW: "The view service assigns the roles", "MIT 6.824, lab on primary/backup",
        "viewservice/src/core/succession.rs",
        "A view names a primary and a backup. A server that misses five pings is replaced. n1#4 is \
         incarnation 4 of n1: a restarted server is a new member.";
    PROMOTE: "Promote only a complete backup", "MIT 6.824, lab on primary/backup",
        "viewservice/src/core/succession.rs",
        "The backup may take over only after the primary has acknowledged the view: the backup has \
         the whole state, and every reply waits for it.";
    REPLICATE: "Replies wait for a complete backup", "MIT 6.824, lab on primary/backup",
        "pbservice/src/core/primary.rs",
        "Once the backup has the whole state, the primary replies only after it has confirmed, even \
         to a get. The only server that can have replaced the primary is that backup.";
    ALONE: "Without a complete backup, reply alone", "MIT 6.824, lab on primary/backup",
        "pbservice/src/core/primary.rs",
        "Until the primary acknowledges the view, nobody can replace it. So it need not ask anyone.";
    TRANSFER: "State transfer", "MIT 6.824, lab on primary/backup", "pbservice/src/state.rs",
        "A new backup receives the state in chunks. Until the last one, the primary replies alone.";
    STALE_VIEW: "Refuse a primary of an older view", "MIT 6.824, lab on primary/backup",
        "pbservice/src/core/backup.rs",
        "A server refuses forwards from an older view. Their sender stops serving, even if it \
         cannot reach the view service.";
}
