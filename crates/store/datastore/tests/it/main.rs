//! Tests of listing, expiry, watches, backups and restores.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod fixture;

// Listing, expiry, watches, backups and restores, without a network
mod backup;
mod delete;
mod expired_reads;
mod expiry;
mod history;
mod hooks;
mod restore;
mod scan;
mod validation;
mod watch;

// A backup with messages in any order
mod model_check;

// Real servers
mod end_to_end;

// Simulated random faults
mod random_runs;

// The reported memory against the real heap. Its library replaces this program's allocator.
mod memory;

// Byte formats
mod golden;
