//! The program as its users meet it: processes, sockets, files, exit codes.

mod bench;
mod commands;
mod demo;
mod flags;
mod harness;
mod load;
mod locks;
mod nodes;
mod primary_backup;
mod readme;
mod sharded;
mod shell;
mod wal_and_snapshot;
