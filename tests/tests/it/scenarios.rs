//! Scripted scenarios. The invariants are checked after every event, the history at the end.

mod durable;
mod kv;
mod kv_faults;
mod log_limits;
mod master;
mod pb;
mod pb_faults;
mod pb_scripts;
mod shards;
mod shards_circles;
mod shards_faults;
mod txns;
mod txns_faults;
mod txns_marks;
