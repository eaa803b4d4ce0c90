//! The commands at the prompt: those of the program, and a few of the shell's own.

use std::ffi::OsString;

use clap::{
    ArgMatches, Command, FromArgMatches, Subcommand,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};

use crate::{
    arguments,
    commands::kv::KvCommand,
    error::{CliError, Exit},
    flags::{Format, value_name},
    help,
    store::StoreAddr,
};

/// The commands that run servers, clusters or a shell, and so would take the prompt over.
const REFUSED: [&str; 6] = ["start", "serve", "demo", "chaos", "bench", "shell"];

/// The commands that only the shell has.
#[derive(Subcommand)]
pub(super) enum Builtin {
    /// Turn the display of each command's duration on or off.
    Timing,
    /// Change the output format.
    Output {
        /// Use this format from now on.
        #[arg(ignore_case = true)]
        format: Format,
    },
    /// Exit the shell, as Ctrl-D does.
    #[command(alias = "exit")]
    Quit,
}

/// What the shell does for one command.
pub(super) enum Action {
    Builtin(Builtin),
    /// Reads or writes keys with the shell's client.
    KeyValue(KvCommand, Format),
    /// Runs these steps as a transaction, with the shell's client.
    Txn(Vec<String>),
    /// Runs `synod` with these arguments.
    Program(Vec<String>),
    /// Prints this help.
    Help(String),
}

/// The definition of all commands.
pub(super) struct Commands(Command);

impl Commands {
    /// Adds the shell's commands to those of `program`, and hides those that `store` lacks.
    pub(super) fn of(program: Command, store: &StoreAddr) -> Self {
        let lacking = match store {
            StoreAddr::Kv { .. } => "txn shard node lock expire ttl watch backup restore",
            StoreAddr::Pb { .. } => {
                "txn shard node lock cas mget mset scan expire ttl watch backup restore"
            }
            StoreAddr::Shard { .. } => "node lock",
            StoreAddr::Cluster { .. } => "",
            StoreAddr::Locks { .. } => {
                "txn shard node cas mget mset scan expire ttl watch backup restore put get \
                 append delete load"
            }
        };

        let root = Builtin::augment_subcommands(program).mut_subcommands(|command| {
            let mut hidden = lacking.split(' ').chain(REFUSED);
            let is_hidden = hidden.any(|name| name == command.get_name());
            command.hide(is_hidden)
        });
        let mut root = root.no_binary_name(true).help_template("{subcommands}");
        root.build();
        Self(root)
    }

    /// Returns what Tab completes, such as `shard` and `shard move`.
    pub(super) fn names(&self) -> Vec<String> {
        let is_offered = |command: &&Command| !command.is_hide_set();
        let mut names = Vec::new();
        for command in self.0.get_subcommands().filter(is_offered) {
            let name = command.get_name();
            names.push(name.to_owned());
            let children = command.get_subcommands().filter(is_offered);
            names.extend(children.map(|child| format!("{name} {}", child.get_name())));
        }
        names
    }

    /// Parses one command. `format` applies unless it has `-o`.
    pub(super) fn parse(&mut self, words: &[String], format: Format) -> Result<Action, CliError> {
        // Messages and examples name the commands with the program, and are pasted like that.
        let program = self.0.get_bin_name().unwrap_or("synod");
        let words = match words {
            [first, rest @ ..] if first == "synod" || first == program => rest,
            _ => words,
        };
        let normal = arguments::normalize(&self.0, words.iter().map(OsString::from));
        let words: Vec<String> = normal.iter().map(|word| word.display().to_string()).collect();
        let words = words.as_slice();

        if let [command, steps @ ..] = words
            && command == "txn"
            && steps.first().is_some_and(|step| step.contains(char::is_whitespace))
        {
            return Ok(Action::Txn(steps.to_vec()));
        }

        let name = words.iter().find(|word| self.0.find_subcommand(word).is_some());
        if let Some(name) = name.filter(|name| REFUSED.contains(&name.as_str())) {
            let hint = format!("run `{program} {name}` in another terminal");
            return Err(CliError::usage(format!("the shell runs only client commands: {hint}")));
        }

        let parsed = self.0.try_get_matches_from_mut(words);
        match parsed.and_then(|matches| action(&matches, words, format)) {
            Ok(action) => Ok(action),
            Err(help) if !help.use_stderr() => Ok(Action::Help(help.to_string())),
            Err(error) => Err(CliError::new(Exit::Usage, self.explain(&error, words))),
        }
    }

    /// Reduces an error of clap to one line.
    fn explain(&self, error: &clap::Error, words: &[String]) -> String {
        let mut command = &self.0;
        for word in words {
            command = command.find_subcommand(word).unwrap_or(command);
        }
        if let Some(pointer) = help::pointer(command, error) {
            return pointer;
        }
        if let ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand =
            error.kind()
        {
            let names: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
            return format!("`{}` needs one of: {}", command.get_name(), names.join(", "));
        }

        // The first paragraph, without the "error:" prefix.
        let text = error.to_string();
        let first = text.split("\n\n").next().unwrap_or_default();
        let message = first.split_whitespace().skip(1).collect::<Vec<_>>().join(" ");
        let similar = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg];
        match similar.into_iter().find_map(|kind| error.get(kind)) {
            Some(similar) => format!("{message}; similar: {similar}"),
            None => format!("{message}; help lists the commands"),
        }
    }
}

fn action(matches: &ArgMatches, words: &[String], format: Format) -> Result<Action, clap::Error> {
    let (name, flags) = matches.subcommand().expect("clap requires a command");
    let is_given = |flag| flags.value_source(flag) == Some(ValueSource::CommandLine);
    if Builtin::has_subcommand(name) {
        return Builtin::from_arg_matches(matches).map(Action::Builtin);
    }

    // The shell's client serves only keys, and only with the shell's own settings.
    let settings = ["addr", "cluster", "timeout", "config"];
    if !KvCommand::has_subcommand(name) || settings.into_iter().any(is_given) {
        // Here a dash is a value, but the child would store its standard input instead.
        if KvCommand::has_subcommand(name)
            && KvCommand::from_arg_matches(matches)?.dash_value().is_some()
        {
            let message =
                "the value - needs the shell's own --addr, --cluster, --timeout and --config";
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }

        let mut arguments = words.to_vec();
        if !is_given("output") {
            arguments.insert(0, format!("--output={}", value_name(&format)));
        }
        return Ok(Action::Program(arguments));
    }

    let format = flags.get_one("output").copied().unwrap_or(format);
    Ok(Action::KeyValue(KvCommand::from_arg_matches(matches)?, format))
}
