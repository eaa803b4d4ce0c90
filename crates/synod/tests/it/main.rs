//! End-to-end tests of the `synod` binary, with real processes, sockets and files.

mod bench;
mod commands;
mod demo;
mod docs;
mod flags;
mod harness;
mod keys;
mod load;
mod locks;
mod nodes;
mod primary_backup;
mod sharded;
mod shell;
mod snapshots;
mod status;
mod wal_and_snapshot;

sim::mutants! {
    "keys::typed_address_selects_store" => [typed_address_is_ignored],
}
