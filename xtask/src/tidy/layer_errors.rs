//! Finds texts in the layers and their base that name a command or a flag of the `synod` binary.
//!
//! The user of a layer may not have that binary. It adds its own commands, in its `next_steps.rs`.

use crate::{BASE, LAYERS, crate_folder};

/// The file whose message for a denial is a part of the wire format, and is shown to no user.
const WIRE_MESSAGE: &str = "crates/base/net/src/role.rs";

/// Checks the lines of a source file that are not comments.
pub(super) fn check(path: &str, text: &str) -> Vec<String> {
    let is_in_crate = |name: &&str| path.starts_with(&format!("{}/src/", crate_folder(name)));
    if !LAYERS.iter().chain(&BASE).any(is_in_crate) || path == WIRE_MESSAGE {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if !line.trim_start().starts_with("//") && names_command_or_flag(line) {
            findings.push(format!(
                "{path}:{number}: a layer names no command or flag of `synod`; use general words, \
                 and add them to that crate's next_steps.rs"
            ));
        }
    }
    findings
}

fn names_command_or_flag(line: &str) -> bool {
    let is_flag = |word: &str| {
        word.strip_prefix("--").is_some_and(|name| name.starts_with(char::is_alphabetic))
    };
    line.contains("synod ") || line.split([' ', '`', '"']).any(is_flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_flags_are_found_only_in_the_code_of_layers() {
        let count = |path: &str, line: &str| check(path, line).len();
        assert_eq!(count("crates/wal/src/a.rs", "\"run `synod wal verify`\""), 1);
        assert_eq!(count("crates/base/net/src/a.rs", "\"pass --certs\""), 1);
        assert_eq!(count("crates/wal/src/a.rs", "//! cargo run --example a"), 0);
        assert_eq!(count("crates/store/synod/src/a.rs", "\"pass --certs\""), 0);
    }
}
