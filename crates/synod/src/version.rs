//! `synod version` and `synod completions`.

use serde_json::json;

use crate::{
    cli::{self, Format},
    failure::Failure,
    print,
};

pub(crate) fn run(is_verbose: bool, format: Format) -> Result<(), Failure> {
    let version = env!("CARGO_PKG_VERSION");
    let facts = json!({
        "version": version,
        "build": if cfg!(debug_assertions) { "debug" } else { "release" },
        "system": format!("{} {}", std::env::consts::OS, std::env::consts::ARCH),
        "log_format": wal::format::VERSION, "wire_format": net::hello::VERSION,
        "longest_key": kvpaxos::MAX_KEY, "longest_value": kvpaxos::MAX_VALUE,
    });
    match format {
        Format::Json => print::json(&facts),
        _ if is_verbose => print::line(format!("{facts:#}")),
        _ => print::line(version),
    }
}

pub(crate) fn completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut cli::command(), "synod", &mut script);
    print::line(script.trim_ascii_end())
}
