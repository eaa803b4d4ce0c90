//! `synod version` and `synod completions`.

use serde_json::json;

use crate::{
    cli::{self, Format},
    error::CliError,
    output,
};

pub(crate) fn run(is_verbose: bool, format: Format) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    let info = json!({
        "version": version,
        "build": if cfg!(debug_assertions) { "debug" } else { "release" },
        "system": format!("{} {}", std::env::consts::OS, std::env::consts::ARCH),
        "log_format": wal::format::VERSION, "wire_format": net::handshake::VERSION,
        "max_key_bytes": kvpaxos::MAX_KEY, "max_value_bytes": kvpaxos::MAX_VALUE,
    });
    match format {
        Format::Json => output::print_json(&info),
        _ if is_verbose => output::print_line(format!("{info:#}")),
        _ => output::print_line(version),
    }
}

pub(crate) fn completions(shell: clap_complete::Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut cli::command(), "synod", &mut script);
    output::print_line(script.trim_ascii_end())
}
