//! `synod user`: creates the users of Redis and HTTP.

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use gateway::users::{self, Added, Error, Permissions, Role};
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
    /// Read, list and watch keys, and see the metrics and the console.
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
        RoleName::Read => Role::Read,
        RoleName::Write => Role::Write,
        RoleName::Admin => Role::Admin,
    };
    let password = add(&users, &name, &Permissions { role, prefixes: prefix, scripts })?;
    let table = format!("the password of {name}, which is not shown again: {password}");
    output::print_result(format, &json!({ "user": name, "password": password }), &password, &table)
}

/// Adds a user to the file at `path`, and returns its password.
fn add(path: &Path, name: &str, permissions: &Permissions) -> Result<String, CliError> {
    loop {
        let lock = output_file::lock(path)?;
        let added = users::add(path, name, permissions.clone());
        let Added { text, password } = added.map_err(|error| match error {
            Error::BadName => CliError::usage(error),
            Error::Exists(_) => CliError::new(Exit::Refused, error),
            _ => CliError::new(Exit::Environment, error),
        })?;

        let if_exists = if lock.is_some() { IfExists::Replace } else { IfExists::Refuse };
        let file = OutputFile::open(path, if_exists);
        match file.and_then(|file| file.write(|output| output.write_all(text.as_bytes()))) {
            // Another command has created the file meanwhile, and its user must stay.
            Err(error) if error.exit == Exit::Refused => {}
            result => return result.map(|()| password),
        }
    }
}

const ADD_HELP: &str = "\
Examples:
  synod user add shop --users users.toml --role write --prefix shop/ --scripts
  synod user add prometheus --users users.toml --role read --prefix none/

The file holds only a hash of the password. Copy it to each node, and start them with --users. They
notice a change within seconds. To remove a user, delete its section.";
