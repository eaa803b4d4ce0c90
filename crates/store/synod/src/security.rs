//! `--certs` and `--insecure`: the network of this process, and where it may listen.

use std::{
    net::ToSocketAddrs,
    path::{Path, PathBuf},
    sync::{Arc, Once, OnceLock},
};

use clap::{Arg, ArgAction, ArgMatches, builder::FalseyValueParser};
use net::{
    Addr, Network, Role, TcpNetwork, Tls,
    tls::{Certificates, file_names},
};

use crate::{
    error::{CliError, Exit},
    next_steps,
};

/// The id of `--insecure`.
const INSECURE: &str = "insecure";

struct Security {
    certificates: Option<Arc<Certificates>>,
    role: Option<Role>,
    is_insecure: bool,
}

static SECURITY: OnceLock<Security> = OnceLock::new();

/// Returns `--insecure`, for the commands that run a node.
pub(crate) fn insecure_flag() -> Arg {
    Arg::new(INSECURE)
        .long(INSECURE)
        .env("SYNOD_INSECURE")
        .global(true)
        .action(ArgAction::SetTrue)
        .value_parser(FalseyValueParser::new())
        .help_heading("General")
        .help("Leave the node's port open to all without --certs, on a public address or beside --users")
}

/// Loads the certificates that the command of `matches` needs.
pub(crate) fn init(matches: &ArgMatches) -> Result<(), CliError> {
    let Some((command, flags)) = matches.subcommand() else { return Ok(()) };

    // These connect to nothing, or only to their own nodes on loopback.
    let is_local = match command {
        "cert" | "user" | "wal" | "check" | "completions" | "version" | "demo" | "chaos" => true,
        "bench" => !flags.contains_id("addr"),
        _ => false,
    };
    let is_insecure = matches!(command, "start" | "serve") && flags.get_flag(INSECURE);

    let security = match matches.get_one::<PathBuf>("certs") {
        Some(dir) if !is_local => {
            let role = command_role(command, flags.subcommand_name(), dir);
            let certificates = Certificates::load(dir, role)
                .map_err(|error| CliError::new(Exit::Environment, error))?;
            Security { certificates: Some(certificates), role: Some(role), is_insecure }
        }
        _ => Security { certificates: None, role: None, is_insecure },
    };
    SECURITY.get_or_init(|| security);
    Ok(())
}

/// Returns the role whose files in `dir` a command uses.
fn command_role(command: &str, subcommand: Option<&str>, dir: &Path) -> Role {
    match (command, subcommand) {
        // An application's machine should not need a node's key.
        ("serve", Some("gateway")) if !has_files(dir, Role::Node) => client_role(dir),
        // A recovery asks other groups for what only a node may see.
        ("start" | "serve", _) | ("node", Some("recover")) => Role::Node,
        _ => client_role(dir),
    }
}

/// Returns the role whose files in `dir` a client uses: the one that allows the most. An admin's
/// come before a node's, which the operator may not be able to read.
fn client_role(dir: &Path) -> Role {
    [Role::Admin, Role::Node].into_iter().find(|role| has_files(dir, *role)).unwrap_or(Role::Client)
}

fn has_files(dir: &Path, role: Role) -> bool {
    let [certificate, _key] = file_names(role);
    dir.join(certificate).exists()
}

/// Returns the certificates of `--certs`, which follow the renewal of their files.
pub(crate) fn certificates() -> Option<Arc<Certificates>> {
    SECURITY.get()?.certificates.clone()
}

/// Like [`certificates`], but only a node's, with which a port can be served.
pub(crate) fn server_certificates() -> Option<Arc<Certificates>> {
    let security = SECURITY.get()?;
    if security.role == Some(Role::Node) { security.certificates.clone() } else { None }
}

/// Returns [the warning](Certificates::expiry_warning) of the certificates of `--certs`, if they have one.
pub(crate) fn expiry_warning() -> Option<String> {
    Some(next_steps::make_specific(&certificates()?.expiry_warning()?))
}

/// Returns TCP, with TLS if `--certs` is given.
pub(crate) fn network() -> Arc<dyn Network> {
    match certificates() {
        Some(certificates) => Arc::new(Tls::new(Arc::new(TcpNetwork), certificates)),
        None => Arc::new(TcpNetwork),
    }
}

/// Fails if other machines could reach `addr`, unless `--certs` or `--insecure` is given. The
/// latter causes one warning.
pub(crate) fn check_listen(addr: &Addr) -> Result<(), CliError> {
    static WARNING: Once = Once::new();

    if server_certificates().is_some() {
        return Ok(());
    }
    let mut resolved = addr.as_str().to_socket_addrs().map_err(wal::OpenError::listen(addr))?;
    if resolved.all(|socket| socket.ip().to_canonical().is_loopback()) {
        return Ok(());
    }

    let danger = format!("whoever reaches {addr} can read, write and reconfigure the store");
    if !SECURITY.get().is_some_and(|security| security.is_insecure) {
        let hint = "pass --certs (see `synod cert --help`) or, in a trusted network, --insecure";
        return Err(CliError::usage(format!("without a node's certificate, {danger}: {hint}")));
    }
    WARNING.call_once(|| eprintln!("warning: with --insecure, {danger}"));
    Ok(())
}

/// Fails unless `--certs` or `--insecure` is given. A node with `--users` needs one, because its own port
/// asks for no password.
pub(crate) fn check_own_port_is_closed() -> Result<(), CliError> {
    if SECURITY.get().is_some_and(|security| security.is_insecure) || certificates().is_some() {
        return Ok(());
    }
    Err(CliError::usage(
        "--users guards only Redis and HTTP, and every account of this machine could use all keys \
         through the node's own port: add --certs (see `synod cert --help`) or, if you trust them, \
         --insecure",
    ))
}

/// Fails if `own` is a loopback address while one of `others` is on another machine.
///
/// Many systems resolve their own host name to a loopback address.
pub(crate) fn check_reachable(own: &Addr, others: &[&Addr], hint: &str) -> Result<(), CliError> {
    // A name that does not resolve gives `None`, and causes no error here.
    let is_loopback = |addr: &Addr| {
        let socket = addr.as_str().to_socket_addrs().ok()?.next()?;
        Some(socket.ip().to_canonical().is_loopback())
    };
    if is_loopback(own) == Some(true)
        && let Some(other) = others.iter().find(|other| is_loopback(other) == Some(false))
    {
        let message = format!("{own} is a loopback address here, which {other} cannot reach");
        return Err(CliError::usage(format!("{message}: {hint}")));
    }
    Ok(())
}
