//! `synod cert`: creates a certificate authority, and the certificates of nodes and clients.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::Context;
use clap::{Args, Subcommand};
use net::{
    Role,
    tls::{CA_FILE, file_names},
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SignatureAlgorithm,
};
use serde_json::json;

use crate::{
    error::{CliError, Exit},
    flags::{Format, parse_duration},
    output,
    output_file::{self, IfExists, OutputFile, PRIVATE_MODE},
};

/// The algorithm of all keys. With rcgen's default, P-384, a handshake takes milliseconds, on the
/// thread that also runs consensus.
const ALGORITHM: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;
/// The name of the file with the authority's key.
const CA_KEY_FILE: &str = "ca.key";
/// The lifetime of an authority: ten years.
const CA_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
/// How long before its creation a certificate is valid, for machines whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3600);
/// The names by which a node is reached from its own machine.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const CERTIFICATE_MODE: u32 = 0o644;

/// The subcommands of `synod cert`.
#[derive(Subcommand)]
#[expect(clippy::enum_variant_names, reason = "they are the names of the commands")]
pub(crate) enum CertCommand {
    /// Create the authority that signs all other certificates.
    #[command(after_help = CA_HELP)]
    CreateCa,
    /// Create or renew the certificate of a node.
    #[command(after_help = NODE_HELP)]
    CreateNode {
        /// Include these names and IP addresses, at which Redis and HTTP clients reach the node.
        #[arg(value_name = "HOST", required = true, value_parser = parse_host)]
        hosts: Vec<String>,
        #[command(flatten)]
        flags: IssueFlags,
    },
    /// Create or renew the certificate of a client.
    #[command(after_help = CLIENT_HELP)]
    CreateClient {
        /// Allow backups, and changes of nodes, members and shards.
        #[arg(long)]
        admin: bool,
        #[command(flatten)]
        flags: IssueFlags,
    },
}

/// The flags of the commands that sign a certificate.
#[derive(Args)]
pub(crate) struct IssueFlags {
    /// Write to this directory, with a copy of ca.crt but not of ca.key [default: --certs].
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Set the time after which the certificate expires.
    #[arg(long, default_value = "365d")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    valid_for: Duration,
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_name = text.strip_prefix("*.").unwrap_or(text).split('.').all(is_label);
    if !is_name && text.parse::<std::net::IpAddr>().is_err() {
        return Err("expected a host name or an IP address, without a port");
    }
    Ok(text.to_owned())
}

/// Runs a subcommand of `synod cert`. `dir` is `--certs`.
pub(crate) fn run(
    command: &CertCommand,
    dir: Option<&Path>,
    format: Format,
) -> Result<(), CliError> {
    let missing = || CliError::usage("--certs is missing: pass the directory of the authority");
    let dir = dir.ok_or_else(missing)?;
    let (path, lifetime) = match command {
        CertCommand::CreateCa => (create_ca(dir)?, CA_LIFETIME),
        CertCommand::CreateNode { hosts, flags } => {
            let hosts = hosts.iter().cloned().chain(LOOPBACK_HOSTS.map(str::to_owned));
            (issue(dir, Role::Node, hosts.collect(), flags)?, flags.valid_for)
        }
        CertCommand::CreateClient { admin, flags } => {
            let role = if *admin { Role::Admin } else { Role::Client };
            (issue(dir, role, Vec::new(), flags)?, flags.valid_for)
        }
    };

    let expires = humantime::format_rfc3339_seconds(SystemTime::now() + lifetime).to_string();
    let path = path.display().to_string();
    let table = format!("wrote {path}, which expires at {expires}");
    output::print_result(format, &json!({ "certificate": path, "expires": expires }), &path, &table)
}

fn create_ca(dir: &Path) -> anyhow::Result<PathBuf> {
    let path = dir.join(CA_FILE);
    if path.symlink_metadata().is_ok() {
        let hint = "for another authority, use another directory";
        let message = format!("not applied: {} exists: {hint}", path.display());
        return Err(CliError::new(Exit::Refused, message).into());
    }

    // Authorities with the same name could not be told apart.
    let name = format!("Synod CA {:016x}", net::random_nonce());
    let mut params = params(&name, Vec::new(), CA_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    // An interrupted command may have left a key without its certificate.
    let key = read_or_create_key(&dir.join(CA_KEY_FILE))?;
    write(&path, &params.self_signed(&key)?.pem(), CERTIFICATE_MODE, IfExists::Refuse)?;
    Ok(path)
}

/// Signs a certificate for `role` with the authority in `dir`, and returns its path.
fn issue(
    dir: &Path,
    role: Role,
    hosts: Vec<String>,
    flags: &IssueFlags,
) -> anyhow::Result<PathBuf> {
    let (authorities, issuer) = read_authority(dir)?;
    let names = [role.dns_name()].into_iter().chain(hosts).collect();
    let mut params = params(&role.dns_name(), names, flags.valid_for)?;
    params.use_authority_key_identifier_extension = true;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if role == Role::Node {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }

    let target = flags.to.as_deref().unwrap_or(dir);
    let [path, key_path] = file_names(role).map(|name| target.join(name));
    // A renewal keeps the key. It thus replaces a single file, and no reader sees half of it.
    let key = read_or_create_key(&key_path)?;

    // During a change of the authority, the target trusts both.
    let trusted = fs::read_to_string(target.join(CA_FILE)).unwrap_or_default();
    if trusted.is_empty() {
        write(&target.join(CA_FILE), &authorities, CERTIFICATE_MODE, IfExists::Replace)?;
    } else if !trusted.contains(authorities.trim()) {
        let message = format!(
            "not applied: {} lacks this authority: append {} to it",
            target.join(CA_FILE).display(),
            dir.join(CA_FILE).display()
        );
        return Err(CliError::new(Exit::Refused, message).into());
    }

    write(&path, &params.signed_by(&key, &issuer)?.pem(), CERTIFICATE_MODE, IfExists::Replace)?;
    Ok(path)
}

/// Returns the key in the file at `path`. Creates the file and its directory if they are missing.
fn read_or_create_key(path: &Path) -> anyhow::Result<KeyPair> {
    if !path.exists() {
        let dir = path.parent().unwrap_or(path);
        output_file::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let key = KeyPair::generate_for(ALGORITHM)?;
        write(path, &key.serialize_pem(), PRIVATE_MODE, IfExists::Refuse)?;
    }

    let hint = || format!("cannot use {}; delete it to get a new key", path.display());
    let text = fs::read_to_string(path).with_context(hint)?;
    KeyPair::from_pem(&text).with_context(hint)
}

/// Returns the text of the authority's certificate, and its signer.
fn read_authority(dir: &Path) -> anyhow::Result<(String, Issuer<'static, KeyPair>)> {
    let read = || {
        let certificate = fs::read_to_string(dir.join(CA_FILE))?;
        let key = KeyPair::from_pem(&fs::read_to_string(dir.join(CA_KEY_FILE))?)?;
        let issuer = Issuer::from_ca_cert_pem(&certificate, key)?;
        anyhow::Ok((certificate, issuer))
    };
    read().map_err(|cause| {
        let dir = dir.display();
        let hint = "correct --certs, or run `synod cert create-ca`";
        anyhow::anyhow!("cannot use {CA_FILE} and {CA_KEY_FILE} in {dir} ({cause}): {hint}")
    })
}

fn params(
    subject: &str,
    names: Vec<String>,
    lifetime: Duration,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, subject);
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed()?;
    params.not_before = now - BACKDATING;
    params.not_after = now + lifetime;
    // The default comes from the key, and so would repeat at a renewal.
    params.serial_number = Some(net::random_nonce().into());
    Ok(params)
}

fn write(path: &Path, text: &str, mode: u32, if_exists: IfExists) -> Result<(), CliError> {
    let file = OutputFile::open(path, if_exists)?.with_mode(mode);
    file.write(|output| output.write_all(text.as_bytes()))
}

pub(crate) const HELP: &str = "\
Example:
  synod cert create-ca --certs ca
  synod cert create-node db1 db2 db3 --certs ca --to node-certs
  synod cert create-client --admin --certs ca --to admin-certs

Copy node-certs to each machine, and start its node with --certs node-certs. Other commands take
--certs admin-certs. Only `synod cert` needs the directory ca: keep it off the nodes.";

const CA_HELP: &str = "\
Example:
  synod cert create-ca --certs ca

This writes ca.crt and ca.key, and never replaces them. Whoever has ca.key can create certificates
for every role.";

const NODE_HELP: &str = "\
Example:
  synod cert create-node db1 db1.example.com 10.0.0.1 --certs ca --to node-certs

This writes node.crt and node.key. Several nodes may share them. To renew the certificate, repeat
the command: it keeps the key, and a running node uses the new file within seconds.";

const CLIENT_HELP: &str = "\
Examples:
  synod cert create-client --certs ca --to app-certs
  synod cert create-client --admin --certs ca --to admin-certs --valid-for 30d

This writes client.crt and client.key, or admin.crt and admin.key. To renew the certificate, repeat
the command. Redis and HTTP clients need only ca.crt, and a password from `synod user add`.";
