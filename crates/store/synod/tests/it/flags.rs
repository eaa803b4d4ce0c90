//! Conventions that every command and flag must follow.

use std::{any::TypeId, collections::BTreeMap, time::Duration};

use clap::Command;

use crate::harness::{EXIT_USAGE, assert_fails, assert_ok, command, run};

/// Returns each runnable command at or below `command`, with its path, such as `synod wal dump`.
fn runnable_commands(command: &Command, path: &str) -> Vec<(String, Command)> {
    let descendants: Vec<_> = command
        .get_subcommands()
        .filter(|subcommand| subcommand.get_name() != "help")
        .flat_map(|subcommand| {
            runnable_commands(subcommand, &format!("{path} {}", subcommand.get_name()))
        })
        .collect();
    // A command with subcommands is runnable itself unless it requires one.
    let needs_subcommand = !descendants.is_empty() && command.is_subcommand_required_set();
    let itself = (!needs_subcommand).then(|| (path.to_owned(), command.clone()));
    itself.into_iter().chain(descendants).collect()
}

fn all_commands() -> Vec<(String, Command)> {
    let mut root = synod::command();
    root.build();
    let commands = runnable_commands(&root, "synod");
    assert!(commands.len() > 10, "the traversal missed most commands");
    commands
}

#[test]
fn definition_passes_clap_assertions() {
    synod::command().debug_assert();
}

/// An exported variable must not change what a client command does, only where it connects.
#[test]
fn only_settings_of_nodes_and_connections_have_variables() {
    for (path, command) in all_commands() {
        let name = path.split(' ').nth(1).unwrap_or_default();
        for flag in command.get_arguments() {
            let Some(long) = flag.get_long() else { continue };
            let has_variable = match long {
                "help" | "version" | "output" => false,
                // `bench` writes keys, so it must not pick up a real store.
                "addr" => name != "bench",
                "cluster" | "timeout" | "certs" | "config" | "data" | "history-file" => true,
                _ => name == "start" || name == "serve",
            };
            let expected =
                has_variable.then(|| format!("SYNOD_{}", long.to_uppercase().replace('-', "_")));
            let found = flag.get_env().and_then(|name| name.to_str());
            assert_eq!(found, expected.as_deref(), "{path} --{long}");
            assert!(!flag.is_hide_env_set(), "{path} --{long} hides its variable");
        }
    }
}

#[test]
fn every_command_accepts_output_format() {
    for (path, command) in all_commands() {
        let output = command.get_arguments().find(|flag| flag.get_short() == Some('o'));
        let output = output.unwrap_or_else(|| panic!("{path} has no -o"));
        let values = output.get_possible_values();
        let names: Vec<&str> = values.iter().map(clap::builder::PossibleValue::get_name).collect();
        assert_eq!(names, ["table", "json", "plain"], "{path}");
    }
}

#[test]
fn every_command_has_help_and_example() {
    for (path, command) in all_commands() {
        assert!(command.get_about().is_some(), "{path} has no description");
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        assert!(help.contains("Example"), "{path} shows no example");
        assert!(help.contains(&format!("{path} ")), "no example uses {path}");
        for flag in command.get_arguments() {
            assert!(flag.get_help().is_some(), "{path} does not explain {}", flag.get_id());
        }
    }
}

#[test]
fn every_variable_has_one_type() {
    let mut types = BTreeMap::new();
    for (path, command) in all_commands() {
        for flag in command.get_arguments() {
            let Some(variable) = flag.get_env() else { continue };
            let found = flag.get_value_parser().type_id();
            let first = *types.entry(variable.to_owned()).or_insert(found);
            assert_eq!(found, first, "{variable:?} in {path}");
        }
    }
}

#[test]
fn every_duration_and_size_needs_a_unit() {
    let mut checked = 0;
    for (path, command) in all_commands() {
        for flag in command.get_arguments() {
            let Some(long) = flag.get_long() else { continue };
            let example = match long {
                "size" | "quota" | "snapshot-size" => "64MiB",
                _ if flag.get_value_parser().type_id() == TypeId::of::<Duration>() => "5s",
                _ => continue,
            };
            let line = format!("{path} --{long} 5");
            // An invalid flag fails before any variable is read.
            let error = synod::command().try_get_matches_from(line.split(' ')).unwrap_err();
            let error = error.to_string();
            assert!(error.contains("with a unit") && error.contains(example), "{line}: {error}");
            checked += 1;
        }
    }
    assert!(checked > 30, "the traversal missed most flags");
}

#[test]
fn help_lists_every_command_in_a_group() {
    let help = assert_ok(&run("--help"));
    for heading in ["Run", "Keys", "Operate", "Inspect", "Test"] {
        assert!(help.contains(&format!("\n{heading}:\n  ")), "{help}");
    }
    for command in synod::command().get_subcommands() {
        assert!(help.contains(&format!("\n  {}  ", command.get_name())), "{command} in {help}");
    }
}

#[test]
fn help_wraps_and_shows_own_flags_first() {
    for (path, _) in all_commands() {
        let line = format!("{} -h", path.trim_start_matches("synod"));
        let help = assert_ok(&command(&line).env("COLUMNS", "80").output().unwrap());
        // clap does not wrap the usage, or a single word such as a path from the environment.
        let is_long = |line: &&str| line.chars().count() > 80 && line.trim().contains(' ');
        let long = help.lines().filter(is_long).find(|line| !line.starts_with("Usage:"));
        assert_eq!(long, None, "{path}");
    }
    let help = assert_ok(&run("scan -h"));
    let places = ["--after", "--addr", "--output"].map(|flag| help.find(flag).expect(flag));
    assert!(places.is_sorted(), "{help}");
}

#[test]
fn wrong_words_lead_to_the_right_ones() {
    for (line, pointer) in [
        ("stauts", "'status'"),
        ("get k --adr h:1", "'--addr'"),
        ("kv --id 1", "`synod serve kvpaxos`"),
        ("shardkv", "`synod serve shardkv`"),
        ("serve master", "`synod serve shardmaster`"),
        ("lock status", "`synod status`"),
        ("lock serve", "`synod serve lockmgr`"),
        ("bootstrap --id 1", "`synod init`"),
        ("server", "`synod start`"),
        ("ls", "`synod scan`"),
        ("snapshot save file", "`synod backup`"),
        ("watch --prefix a", "`synod watch PREFIX`"),
        ("stop", "SIGTERM"),
        ("node add h:1", "`synod start --join ADDR`"),
        ("member recover", "`synod node"),
        ("cluster members", "`synod shard"),
        ("put k two words", "quote"),
        ("user add m --role monitor --prefix a --users missing/users", "--role read"),
        ("scan user/", "use --prefix"),
        ("status --json", "-o json"),
        ("get k --peers h:1", "use --addr"),
        ("shard groups --master h:1", "use --addr"),
        ("lock list --locks=h:1", "use --addr"),
        ("--store pb status", "the node at --addr"),
        ("serve kvpaxos --addr h:1", "--listen"),
        ("demo --layer pb", "use --store"),
        ("chaos --seconds 5", "--duration 60s"),
    ] {
        assert_fails(&run(line), EXIT_USAGE, pointer);
    }
}
