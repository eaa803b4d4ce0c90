//! `synod user`: creates the users of Redis and HTTP.

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use gateway::users::{self, Added, Error, Keys, Permissions, Role};
use serde_json::json;

use crate::{
    error::{CliError, Exit},
    flags::Format,
    output,
    output_file::{self, IfExists, OutputFile},
};

/// The subcommands of `synod user`.
#[derive(Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user, and print its generated password.
    #[command(after_help = ADD_HELP)]
    Add {
        /// Set the user's name.
        name: String,
        /// Add the user to this file, which is created if it is missing.
        #[arg(long, value_name = "FILE")]
        users: PathBuf,
        /// Set the user's role.
        #[arg(long)]
        role: RoleName,
        /// Allow only keys with this prefix. Repeat the flag for several [default: all keys].
        #[arg(long)]
        prefix: Vec<String>,
        /// Allow Lua scripts.
        #[arg(long)]
        scripts: bool,
    },
}

/// The values of `--role`.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum RoleName {
    /// See the metrics, the status and the console, and no key.
    Monitor,
    /// Also read, list and watch keys.
    Read,
    /// Also write keys.
    Write,
    /// Also flush databases and scripts, and list connections.
    Admin,
}

/// Runs a subcommand of `synod user`.
pub(crate) fn run(command: UserCommand, format: Format) -> Result<(), CliError> {
    let UserCommand::Add { name, users, role, prefix, scripts } = command;
    let role = match role {
        RoleName::Monitor if scripts || !prefix.is_empty() => {
            return Err(CliError::usage(
                "the role `monitor` reaches no key: omit --prefix and --scripts, or use --role read",
            ));
        }
        RoleName::Monitor => Role::Monitor,
        RoleName::Read => Role::Read,
        RoleName::Write => Role::Write,
        RoleName::Admin => Role::Admin,
    };
    let keys = if prefix.is_empty() { Keys::All } else { Keys::Under(prefix) };
    let permissions = Permissions { role, keys, scripts };

    let password = add(&users, &name, &permissions)?;

    let table = format!("the password of {name}, which is not shown again: {password}");
    output::print_result(format, &json!({ "user": name, "password": password }), &password, &table)
}

/// Adds a user to the file at `path`, and returns the user's password.
///
/// Several commands may add users at the same time. Each reads the file and writes all of it again,
/// so one command could overwrite the user that another has just added. If the file exists, its
/// lock makes the commands take turns. A missing file cannot be locked, so only the first command
/// may create it, and the others start again.
fn add(path: &Path, name: &str, permissions: &Permissions) -> Result<String, CliError> {
    loop {
        // The lock is held from before the file is read until the new text has been written.
        let lock = output_file::lock(path)?;
        let if_exists = if lock.is_some() { IfExists::Replace } else { IfExists::Refuse };

        // This call only computes the new text. It does not change the file.
        let Added { text, password } =
            users::add(path, name, permissions.clone()).map_err(users_error)?;

        match write_text(path, &text, if_exists) {
            Ok(()) => return Ok(password),
            // Another command has created the file meanwhile, and `text` lacks that command's user.
            // The next attempt locks the new file and reads it.
            Err(error) if error.exit == Exit::Refused => {}
            Err(error) => return Err(error),
        }
    }
}

/// Writes `text` as the whole file at `path`. Fails with [`Exit::Refused`] if the file exists and
/// `if_exists` forbids replacing it.
fn write_text(path: &Path, text: &str, if_exists: IfExists) -> Result<(), CliError> {
    let file = OutputFile::open(path, if_exists)?;
    file.write(|output| output.write_all(text.as_bytes()))
}

/// Chooses the exit code for a user that cannot be added.
fn users_error(error: Error) -> CliError {
    match error {
        Error::BadName | Error::EmptyPrefix => CliError::usage(error),
        Error::Exists(_) => CliError::new(Exit::Refused, error),
        _ => CliError::new(Exit::Environment, error),
    }
}

const ADD_HELP: &str = "\
Examples:
  synod user add shop --users users.toml --role write --prefix shop/ --scripts
  synod user add prometheus --users users.toml --role monitor

The file holds only a hash of the password. Copy it to each node, and start them with --users. They
notice a change within seconds. To remove a user, delete its section.";
