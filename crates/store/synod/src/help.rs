//! The layout of the help, and the pointers for words that are plausible but wrong.

use clap::{
    Command,
    error::{ContextKind, ErrorKind},
};

/// The widest line of help, in columns.
const MAX_WIDTH: usize = 100;

/// The headings of the list of commands, each with its commands.
const GROUPS: [(&str, &str); 6] = [
    ("Run", "start init serve"),
    ("Keys", "put get delete append cas mget mset scan expire ttl watch txn load lock shell"),
    ("Operate", "node shard backup restore finalize-upgrade cert user"),
    ("Inspect", "status wal"),
    ("Test", "demo chaos bench check"),
    ("Other", "completions version"),
];

/// The layers of `synod serve`, each with the shorter words that people try.
const LAYERS: [(&str, &[&str]); 8] = [
    ("kvpaxos", &["kv"]),
    ("shardmaster", &["master"]),
    ("shardkv", &["shard"]),
    ("txn2pc", &["txn", "2pc"]),
    ("datastore", &["store"]),
    ("viewservice", &["view"]),
    ("pbservice", &["pb"]),
    ("lockmgr", &["lock", "locks"]),
];

/// Lists the commands of `root` in groups, which clap cannot do, and lets all help wrap.
pub(crate) fn lay_out(root: Command) -> Command {
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("\n{heading}:\n");
        let commands = names.split(' ').filter_map(|name| root.find_subcommand(name));
        for command in commands.filter(|command| !command.is_hide_set()) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let aliases: String =
                command.get_visible_aliases().map(|alias| format!(" (also: {alias})")).collect();
            list += &format!("  {:<18}{about}{aliases}\n", command.get_name());
        }
    }

    let template =
        "{about}\n\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}";
    let root = root.before_help(list.trim().to_owned()).help_template(template);
    join_paragraphs(root.max_term_width(MAX_WIDTH))
}

/// Lets the examples of `command` and its subcommands run the program `name`. Those of `start` stay,
/// because only `synod` itself runs them.
pub(crate) fn rename_in_examples(command: Command, name: &str) -> Command {
    let command = command.mut_subcommands(|child| rename_in_examples(child, name));
    let Some(help) = command.get_after_help().map(ToString::to_string) else { return command };

    let rename = |line: &str| match line.strip_prefix("  synod ") {
        Some(arguments) if !arguments.starts_with("start") => format!("  {name} {arguments}"),
        _ => line.to_owned(),
    };
    let lines: Vec<String> = help.lines().map(rename).collect();
    command.after_help(lines.join("\n"))
}

/// Turns each paragraph after the flags into one line, which clap wraps at the terminal's width.
/// Indented lines are examples, and stay as they are.
fn join_paragraphs(command: Command) -> Command {
    let command = command.mut_subcommands(join_paragraphs);
    let Some(help) = command.get_after_help().map(ToString::to_string) else { return command };

    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut text = String::new();
    let mut previous = "";
    for line in help.lines() {
        text.push(if is_prose(previous) && is_prose(line) { ' ' } else { '\n' });
        text += line;
        previous = line;
    }
    command.after_help(text.trim_start().to_owned())
}

/// Says what to type instead, if `error` is about a word that clap would not correct as a typo.
/// `command` is the one that lacks the word.
pub(crate) fn pointer(command: &Command, error: &clap::Error) -> Option<String> {
    let word = |kind| error.get(kind).map(ToString::to_string);
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let word = word(ContextKind::InvalidSubcommand)?;
            let advice = advise_command(command.get_name(), &word.to_ascii_lowercase())?;
            Some(format!("there is no command `{word}`: {advice}"))
        }
        ErrorKind::UnknownArgument => {
            let word = word(ContextKind::InvalidArg)?;
            Some(if word.starts_with('-') {
                format!("there is no flag {word} here: {}", advise_flag(command, &word)?)
            } else {
                format!("`{word}` is one word too many: {}", advise_word(command)?)
            })
        }
        _ => None,
    }
}

fn advise_command(parent: &str, word: &str) -> Option<String> {
    let layer = LAYERS.iter().find(|(layer, words)| *layer == word || words.contains(&word));
    Some(match (parent, word, layer) {
        ("synod", "locks", _) => "use `synod lock list`".to_owned(),
        ("synod" | "serve", _, Some((layer, _))) => {
            format!(
                "use `synod serve {layer}` for this layer, or `synod start` for the whole store"
            )
        }
        ("lock", "status", _) => "use `synod status`".to_owned(),
        ("lock", "serve", _) => "use `synod serve lockmgr`, or `synod start`".to_owned(),
        ("synod", "bootstrap", _) => {
            "use `synod init` after `synod start`, or `synod serve` with --bootstrap".to_owned()
        }
        _ => synonym(parent, word)?.to_owned(),
    })
}

/// Returns the advice for a command that other stores have.
fn synonym(parent: &str, word: &str) -> Option<&'static str> {
    Some(match (parent, word) {
        ("synod", "run" | "up" | "server" | "join") => "use `synod start`",
        ("synod", "stop" | "shutdown") => "send the node SIGTERM, or press Ctrl-C",
        ("synod", "list" | "ls" | "keys") => "use `synod scan`",
        ("synod", "rm") => "use `synod delete`",
        ("synod", "incr") => "use `synod txn run 'add KEY 1'`",
        ("synod", "snapshot" | "save" | "dump" | "export") => {
            "use `synod backup`, and `synod restore` to read the file back"
        }
        ("synod", "persist") => "use `synod expire KEY --never`",
        ("synod", "subscribe") => "use `synod watch`",
        ("synod", "ping" | "health" | "endpoint") | ("shard" | "node", "status") => {
            "use `synod status`"
        }
        ("synod", "recover") => "use `synod node recover`",
        ("synod", "member" | "members") => "use `synod node`",
        ("synod", "cluster") => "use `synod node` or `synod shard`",
        ("shard", "list" | "members") => "use `synod shard groups`",
        ("node", "add" | "join") => "run `synod start --join ADDR` on the new machine",
        ("txn", step) if step.contains(' ') => "put `run` before the steps",
        _ => return None,
    })
}

/// Returns the advice for a surplus argument.
fn advise_word(command: &Command) -> Option<&'static str> {
    Some(match command.get_name() {
        "put" | "append" => "quote a value that has spaces",
        "get" => "use `mget` for several keys",
        "delete" => "it takes one key, and `txn run 'delete a' 'delete b'` several",
        "scan" => "use --prefix",
        "start" => "write --listen ADDR, or --join ADDR,ADDR without spaces",
        _ => return None,
    })
}

fn advise_flag(command: &Command, word: &str) -> Option<&'static str> {
    let has = |name| command.get_arguments().any(|flag| flag.get_long() == Some(name));
    let is_client = has("addr") || command.get_name() == "synod";
    match word.strip_prefix("--")? {
        "peers" | "master" | "view" | "locks" | "host" | "port" | "endpoints" if is_client => {
            Some("use --addr HOST:PORT with any node")
        }
        "peers" | "master" if has("single-node") => Some("use --join HOST:PORT,... without ids"),
        "id" | "bootstrap" | "groups" if has("single-node") => {
            Some("omit it, because the cluster gives a new node its id and its group")
        }
        "join" if has("peers") => Some("the members are fixed; `synod start` can add nodes"),
        "store" if is_client => Some("the node at --addr tells the kind of store"),
        "json" => Some("use -o json"),
        "prefix" if command.get_name() == "get" => Some("use `synod scan --prefix`"),
        "prefix" if command.get_name() == "watch" => Some("write `synod watch PREFIX`"),
        "ttl" if is_client => Some("`put` and `cas` take it, and `synod expire KEY 30s` sets one"),
        "layer" if has("store") => Some("use --store"),
        "seconds" if has("duration") => Some("use --duration, as in --duration 60s"),
        "addr" | "port" if has("listen") => Some("a node takes --listen HOST:PORT"),
        _ => None,
    }
}
