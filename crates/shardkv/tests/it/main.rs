//! What a sharded store may be relied on for, seen from outside.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod clerk;

mod fixture;

mod golden;

mod group;

mod mover;

mod plan;

mod scenarios;

mod transfer;

mod moves;

mod scripts;

mod served;

mod sockets;

mod stage;

mod suites;

mod town;
