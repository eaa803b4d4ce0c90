//! Decides when the old owner of a shard may drop its frozen copy.
//!
//! Until the last chunk is in the new owner's log, the frozen copy is the only complete one. The old
//! owner cannot ask the new owner about that chunk, because the new owner may have passed the shard on
//! and shut down for good. So each group reports its progress to the shardmaster, and old owners ask
//! there.
//!
//! ```text
//!   new owner ── installed_config ─▶ shardmaster ◀─ drop_questions ── old owner
//!                                         └──────── the answers ────▶ drop_commands
//! ```

use shardmaster::{ConfigNum, Gid};

use super::MigratorReply;
use crate::command::{FrozenCopy, MigratorCommand, PendingMigrations};

/// Returns the configuration that a group in this state reports to the shardmaster as *installed*.
///
/// The report is a promise that cannot be taken back: the group needs no further chunk of any shard
/// that this configuration or an earlier one has assigned to it. Old owners keep their copies until
/// they hear of the promise, so the group promises as much as it can.
pub(super) fn installed_config(migrations: &PendingMigrations) -> ConfigNum {
    if migrations.can_reconfigure {
        migrations.config
    } else {
        // Incoming shards always belong to the current configuration.
        ConfigNum(migrations.config.0.saturating_sub(1))
    }
}

/// Returns one question for the shardmaster about each of the group's frozen copies, in their order.
///
/// The question `(gid, config)` asks whether group `gid` has reported `config`, or a later
/// configuration, as installed. A yes must prove that nobody needs the copy. The yes must also come
/// if the migrations of later configurations never finish.
pub(super) fn drop_questions(migrations: &PendingMigrations) -> Vec<(Gid, ConfigNum)> {
    migrations.frozen.iter().map(|copy| (copy.to, copy.config)).collect()
}

/// Returns a `Drop` for each of the `frozen` copies that `reply` proves to be no longer needed.
///
/// If the shardmaster's answers to the [`drop_questions`] have arrived, `reply` is
/// [`Installed`](MigratorReply::Installed). The questions or the answers can also be lost. The migrator
/// asks again later about each copy that the group still has.
pub(super) fn drop_commands(frozen: &[FrozenCopy], reply: MigratorReply) -> Vec<MigratorCommand> {
    let MigratorReply::Installed(answers) = reply else { return Vec::new() };

    let mut commands = Vec::new();
    for (copy, is_installed) in frozen.iter().zip(answers) {
        if is_installed {
            commands.push(MigratorCommand::Drop { shard: copy.shard, config: copy.config });
        }
    }
    commands
}
