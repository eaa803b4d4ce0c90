//! One module per command or family of commands, with its flags, implementation and help text.

pub(crate) mod backup;
pub(crate) mod cert;
pub(crate) mod expiry;
pub(crate) mod finalize_upgrade;
pub(crate) mod init;
pub(crate) mod kv;
pub(crate) mod load;
pub(crate) mod lock;
pub(crate) mod node;
pub(crate) mod restore;
pub(crate) mod scan;
pub(crate) mod serve;
pub(crate) mod shard;
pub(crate) mod shell;
pub(crate) mod start;
pub(crate) mod status;
pub(crate) mod testing;
pub(crate) mod txn;
pub(crate) mod user;
pub(crate) mod wal;
pub(crate) mod watch;
