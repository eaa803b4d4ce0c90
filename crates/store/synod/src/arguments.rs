//! Rewrites the forms of a command line that people know from other clients into the one that clap parses.

use std::ffi::OsString;

use clap::Command;

/// The flags of a client command that may also come before the command's name.
const CONNECTION_FLAGS: [&str; 3] = ["--addr", "--cluster", "--timeout"];

/// Returns `arguments` with the names of commands in small letters, and with the [`CONNECTION_FLAGS`]
/// after these names. So `--addr db1 GET Key` becomes `get --addr db1 Key`.
///
/// `arguments` do not include the program's name.
pub(crate) fn normalize(
    root: &Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let mut arguments = arguments.into_iter().peekable();
    let mut command = root;
    // The flags of the commands so far. A later word may be the value of one of them.
    let mut flags: Vec<_> = root.get_arguments().collect();
    let mut normal = Vec::new();
    let mut postponed = Vec::new();
    let mut is_help = false;

    while command.has_subcommands()
        && let Some(word) = arguments.peek().and_then(|word| word.to_str()).map(str::to_owned)
    {
        let name = word.to_ascii_lowercase();
        if name == "help" {
            is_help = true;
            arguments.next();
            normal.push(name.into());
        } else if let Some(subcommand) = command.find_subcommand(&name) {
            command = subcommand;
            flags.extend(command.get_arguments());
            arguments.next();
            normal.push(name.into());
        } else if CONNECTION_FLAGS.contains(&word.split('=').next().unwrap_or_default()) {
            let count = if word.contains('=') { 1 } else { 2 };
            postponed.extend(arguments.by_ref().take(count));
        } else if word.starts_with('-') && word != "--" {
            let has_value = flags.iter().any(|flag| is_flag_with_value(flag, &word));
            normal.extend(arguments.by_ref().take(if has_value { 2 } else { 1 }));
        } else {
            break;
        }
    }

    // Without a command to run, the flags would only hide the help, or the error about the command.
    if !is_help && !std::ptr::eq(command, root) {
        normal.extend(postponed);
    }
    normal.extend(arguments);
    normal
}

/// Returns whether `word` is the name of `flag`, and the next word its value.
fn is_flag_with_value(flag: &clap::Arg, word: &str) -> bool {
    let is_long = flag.get_long().is_some_and(|long| word == format!("--{long}"));
    let is_short = flag.get_short().is_some_and(|short| word == format!("-{short}"));
    (is_long || is_short) && flag.get_action().takes_values()
}
