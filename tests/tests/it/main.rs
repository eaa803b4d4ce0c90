//! Scripted scenarios. The invariants are checked after every event, the history at the end.

mod combinations;
mod durable;
mod kv;
mod kv_faults;
mod kv_weather;
mod log_limits;
mod master;
mod pb;
mod pb_crashes;
mod pb_faults;
mod pb_requests;
mod pb_scripts;
mod pb_weather;
mod rsm;
mod rsm_faults;
mod shards;
mod shards_circles;
mod shards_faults;
mod txns;
mod txns_faults;
mod txns_marks;
