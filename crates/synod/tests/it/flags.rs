//! Conventions that every command and flag must follow.

use std::collections::BTreeMap;

use clap::Command;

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

#[test]
fn every_flag_has_matching_environment_variable() {
    for (path, command) in all_commands() {
        for flag in command.get_arguments() {
            let Some(long) = flag.get_long() else { continue };
            // `bench` writes keys, so it must not pick up a real store from `SYNOD_PEERS`.
            // `SYNOD_GROUPS` lists group ids, while `bench --groups` is a count.
            // `bench --shards` requires `--groups`, so it has no variable either.
            // `SYNOD_LEADER_LEASE` may be exported for the nodes that `bench --peers` measures.
            let is_bench_exception = path.ends_with("bench")
                && ["peers", "groups", "shards", "leader-lease"].contains(&long);
            // An exported variable must not change which keys or files a command affects.
            // `SYNOD_WAIT` is the time to wait for a lock, and nothing else.
            let is_command_line_only = match long {
                "help" | "version" | "base64" | "to" | "yes" | "lost" => true,
                "prefix" => path.ends_with("delete"),
                "wait" => !path.ends_with("lock with"),
                _ => false,
            };
            if is_command_line_only || is_bench_exception {
                assert_eq!(flag.get_env(), None, "{path} --{long}");
                continue;
            }
            // `SYNOD_JOIN=1` means yes, and must not select group 1.
            let long = if long == "join" && path.ends_with("shard") { "join-groups" } else { long };
            let expected = format!("SYNOD_{}", long.to_uppercase().replace('-', "_"));
            let found = flag.get_env().and_then(|name| name.to_str());
            assert_eq!(found, Some(&expected[..]), "{path} --{long}");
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
            let mut found = flag.get_value_parser().type_id();
            // `Endpoints` parses everything that `Addresses` does, so they count as one type.
            if found == std::any::TypeId::of::<synod::Endpoints>() {
                found = clap::builder::ValueParser::new(str::parse::<synod::Addresses>).type_id();
            }
            let first = *types.entry(variable.to_owned()).or_insert(found);
            assert_eq!(found, first, "{variable:?} in {path}");
        }
    }
}
