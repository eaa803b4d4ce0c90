//! The shell, at a prompt and from a script.

use std::{fs, os::unix::fs::PermissionsExt};

use process_cluster::Topology;

use crate::harness::{
    BackgroundProcess, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_UNKNOWN, EXIT_USAGE, NODES, TestCluster,
    assert_fails, assert_ok, command, exit_code, json_lines, stderr, stdout, wait_until,
};

#[test]
fn script_stops_at_first_failure() {
    let store = TestCluster::kv();
    let script = |text: &str| store.run_with_stdin("shell", text);

    assert_ok(&script(
        "# it's a script\nput 'a b' \"one\ntwo\"\n\nmset k - \\\n l -2\nquit\nput k 9",
    ));
    assert_eq!(assert_ok(&script("get 'a b'\nmget k l")), "one\ntwo\nk\t-\nl\t-2");

    for (line, value) in [("shell", "2"), ("shell --keep-going", "3")] {
        assert_fails(
            &store.run_with_stdin(line, "put k 2\n\nget x\nput k 3\n"),
            EXIT_NOT_FOUND,
            "line 3: key not found",
        );
        assert_eq!(store.run_ok("get k"), value);
    }

    for (text, exit, message) in [
        ("put k\n", EXIT_USAGE, "line 1: the following required arguments"),
        ("fly\n", EXIT_USAGE, "line 1: unrecognized subcommand 'fly'"),
        ("get k\nput k \"open", EXIT_USAGE, "line 2: a quote is not closed"),
        ("stauts", EXIT_USAGE, "similar: start, status"),
        ("node", EXIT_USAGE, "`node` needs one of: list, "),
        ("lock status", EXIT_USAGE, "use `synod status`"),
        ("serve kvpaxos", EXIT_USAGE, "run `synod serve` in another terminal"),
        ("-o json demo", EXIT_USAGE, "run `synod demo` in another terminal"),
        ("txn 'get k'", EXIT_USAGE, "does not support transactions"),
        ("cas k x --if-value y\n", EXIT_REFUSED, "line 1: not applied"),
    ] {
        assert_fails(&script(text), exit, message);
    }
    assert_fails(&store.run_with_stdin("shell", b"put l 1\nget \xFF\n"), EXIT_USAGE, "UTF-8");

    assert_ok(&store.run_with_closed_stdout("shell", "get k\n"));
    let cut_short = store.run_with_closed_stdout("shell", "get k\nput k 4\n");
    assert_fails(&cut_short, EXIT_UNKNOWN, "stopped after line 1");

    store.wait_for_status("healthy");
    let json = json_lines(&assert_ok(&script("output json\nget k\nstatus\n")));
    assert!(json[0]["value"] == "3" && json[4]["healthy"] == true, "{json:?}");

    let help = stderr(&script("help\nhelp put\n"));
    assert!(
        ["scan", "timing", "Write this value"].iter().all(|word| help.contains(word)),
        "{help}"
    );
}

#[test]
fn script_runs_client_commands_with_settings_of_shell() {
    let store = TestCluster::store();
    let other = TestCluster::one_node();
    fs::write(store.dir.path().join("pairs"), "a\t1\n").unwrap();

    let line = format!("shell -o json --addr {}", store.addr(NODES[0]));
    let script = format!(
        "load pairs\nload -\nbackup copy\nsynod node list\nput a 2 --addr {}\n\
         get a -o plain\nnode remove 9\nput a 3\n",
        other.client_addr()
    );
    fs::write(store.dir.path().join("script"), script).unwrap();

    let stdin = fs::File::open(store.dir.path().join("script")).unwrap();
    let output = command(&line).current_dir(&store.dir).stdin(stdin).output().unwrap();
    let printed = stdout(&output);
    let errors = stderr(&output);

    let code = exit_code(&store.run("node remove 9"));
    assert_eq!(exit_code(&output), code, "{errors}");
    assert!(errors.ends_with(&format!("line 7: the command exited with {code}")), "{errors}");

    let json = json_lines(printed.strip_suffix("\n1").expect(&printed));
    assert_eq!(json.iter().filter(|line| line["state"] == "up").count(), 3, "{printed}");
    assert_eq!([store.run_ok("get a"), other.run_ok("get a")], ["1", "2"]);
    store.run_ok("check backup copy");
}

#[test]
fn shell_does_not_write_to_another_cluster_at_its_addresses() {
    let mut store = TestCluster::kv();
    store.run_ok("put k old");
    let mut shell = BackgroundProcess::start(&mut store.command("shell --keep-going"));
    shell.send_input("get k\n");
    shell.wait_for_output("old");

    for node in NODES {
        store.kill(node).unwrap();
        fs::remove_dir_all(store.data_dir(node)).unwrap();
    }
    let store = store.started();
    store.wait_for_status("healthy");
    store.run_ok("put k new");

    // The first command opens new connections, and the second runs in a child process.
    shell.send_input("delete --prefix k\nput child 1 --timeout 30s\nquit\n");
    let (_, output) = shell.wait_for_exit();
    assert_eq!(store.run_ok("scan -o plain"), "k\tnew", "{output}");
    let refusals = output.lines().filter(|line| line.contains("another cluster")).count();
    assert_eq!(refusals, 2, "{output}");
}

#[test]
fn ctrl_c_ends_locked_command_and_shell_goes_on() {
    let service = TestCluster::launch(Topology::Locks);
    let line = format!("shell --addr {}", service.client_addr());
    let Some(mut shell) = BackgroundProcess::start_on_terminal(&line, &[]) else { return };
    shell.wait_for_output("synod> ");
    shell.send_input("lo\tw\tl -- sh -c 'echo $((6*7)); exec sleep 600'\r");
    shell.wait_for_output("\n42\r\n");
    shell.send_input("\x03");
    shell.wait_for_output("synod> ");
    shell.send_input("get k\r");
    shell.wait_for_output("this is a lock service");
    shell.wait_for_output("synod> ");
    shell.send_input("lock list\r");
    shell.wait_for_output("locks: 0, ");
    shell.wait_for_output("synod> ");
    shell.send_input("quit\r");
    assert_eq!(shell.wait_for_exit().0, 0);
}

#[test]
fn values_arrive_as_typed() {
    let store = TestCluster::one_node();
    let mut shell = BackgroundProcess::start(&mut store.command("shell -o json"));
    // Guards against quadratic parsing, which would take minutes for this many lines.
    let long = "\n".repeat(8000);
    for (typed, value) in [
        ("''", ""),
        ("\t a#1 ", "a#1"),
        ("#fff", "#fff"),
        (r#"{"a":1}"#, r#"{"a":1}"#),
        ("it's", "it's"),
        (r"C:\new\\$dir", r"C:\new\\$dir"),
        (r#"'c "d" \q'"#, r#"c "d" \q"#),
        (r#""it's \"\\""#, r#"it's "\"#),
        ("'a\r\nb\\\nc'\r", "a\r\nb\\\nc"),
        (&format!("'{long}'"), &long),
    ] {
        shell.send_input(&format!("put k {typed}\nget k\n"));
        shell.wait_for_output(&format!(r#""value":{}"#, serde_json::json!(value)));
    }
}

#[test]
fn unclear_words_are_refused() {
    let store = TestCluster::one_node();
    for (text, message) in [
        (r#"put k "a":1"#, "text follows a closing quote"),
        ("put k 'it''s'", "text follows a closing quote"),
        (r#"put k "\\host\share""#, "use single quotes"),
        // The lines of a refused value must not run as commands.
        ("put k \"\\q\nput k inner\n\"", "use single quotes"),
        ("put k C:\\\nquit", "ends with a backslash"),
        (r"put k\ v", "ends with a backslash"),
        ("put k issue #12", "one word too many"),
        ("mset k v # comment", "give a comment its own line"),
        ("scan --prefix='k'", "in place of the ="),
        ("put k - --timeout 30s", "the value - needs"),
        (r#"txn 'put k "a' 'put l b"'"#, "a quote is not closed"),
    ] {
        assert_fails(&store.run_with_stdin("shell --keep-going", text), EXIT_USAGE, message);
    }
    assert_eq!(store.run_ok("scan"), "");
}

#[test]
fn commands_work_in_capitals_and_after_the_address() {
    let store = TestCluster::one_node();
    let script = r#"SET Key Value
        TXN 'IF Key IS Value' 'PUT GET {"A":1}' 'EXPIRE GET NEVER'
        Node LIST
        HELP PUT
        QUIT"#;
    assert_ok(&store.run_with_stdin("SHELL", script));

    let addr = store.client_addr();
    let run = |line: &str| command(line).output().unwrap();
    assert_eq!(assert_ok(&run(&format!("--addr {addr} GET Key"))), "Value");
    let line = format!("-o plain --timeout=1m --addr {addr} get GET");
    assert_eq!(assert_ok(&run(&line)), r#"{"A":1}"#);
    assert_ok(&run(&format!("--addr={addr} node list")));
    assert_ok(&run(&format!("--addr {addr} help get")));
    assert_fails(&run(&format!("--addr {addr} KEYS")), EXIT_USAGE, "use `synod scan`");
}

#[test]
fn prompt_has_completion_and_history_and_survives_errors() {
    let store = TestCluster::one_node();
    let history = store.dir.path().join("state/history");
    // Keystrokes and the output they must produce. \x03 is Ctrl-C, and \x04 is Ctrl-D.
    let first_session = [
        ("put user/1 ada\r", "ok, version "),
        ("ge\tus\t\r", "\r\nada\r\n"),
        ("get x\r", "key not found"),
        ("put user/1 wrong\x03", "\r\n"),
        ("put user/2 'grace\rhopper'\r", "ok, version "),
        // A paste of several commands.
        ("\x1b[200~put a 1\nput b 2\nmget a b\x1b[201~\r", "b = 2"),
        ("timing\r", " ms\r\n"),
        ("get a\r", " ms\r\n"),
        (" put secret 1234\r", "ok, version "),
        ("\x04", ""),
    ];

    // Arrow up recalls the last saved command of the first session.
    for session in [&first_session[..], &[("\x1b[A\r", "\r\n1\r\n"), ("quit\r", "")]] {
        let line = format!("shell --addr {} --history-file {history:?}", store.client_addr());
        let Some(mut terminal) = BackgroundProcess::start_on_terminal(&line, &[]) else { return };
        for (input, output) in session {
            terminal.wait_for_output("synod> ");
            terminal.send_input(input);
            terminal.wait_for_output(output);
        }
        assert_eq!(terminal.wait_for_exit().0, 0);

        let saved = fs::read_to_string(&history).unwrap();
        let (header, entries) = saved.split_once('\n').unwrap();
        assert!(entries.lines().count() <= 1000);
        // Overfill the history, which the next session must trim to its limit of 1,000 entries.
        let older: String = (0..1000).map(|key| format!("get {key}\n")).collect();
        fs::write(&history, format!("{header}\n{older}{entries}")).unwrap();
    }

    assert_eq!(store.run_ok("mget user/1 user/2"), "user/1\tada\nuser/2\tgrace\nhopper");
    let saved = fs::read_to_string(&history).unwrap();
    assert!(!saved.contains("wrong") && !saved.contains("1234"), "{saved}");
    assert_eq!(fs::metadata(history).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn ctrl_c_interrupts_command_but_not_shell() {
    let mut store = TestCluster::one_node();
    let line = format!("shell --addr {}", store.client_addr());
    let Some(mut shell) = BackgroundProcess::start_on_terminal(&line, &[]) else { return };
    shell.wait_for_output("synod> ");
    for node in store.running() {
        store.kill(node).unwrap();
    }
    shell.send_input("put a 1\r");
    shell.wait_for_output("\r\n");
    wait_until("the command is interrupted", || {
        shell.send_input("\x03");
        shell.output().contains("interrupted: ")
    });
    // The terminal discards what is typed right after Ctrl-C.
    wait_until("the shell ends", || {
        shell.send_input("quit\r");
        shell.child.try_wait().unwrap().is_some()
    });
    assert_eq!(shell.wait_for_exit().0, 0);
}

#[test]
fn help_offers_only_commands_of_store() {
    for (topology, expected) in [
        (Topology::PrimaryBackup { durable: false }, "put"),
        (Topology::Kv, "put cas scan"),
        (Topology::Sharded(Vec::new()), "put cas scan txn shard"),
    ] {
        let mut store = TestCluster::unstarted(topology);
        store.start_all().unwrap();
        let mut shell = BackgroundProcess::start(&mut store.command("shell"));
        shell.send_input("help\nquit\n");
        let (_, help) = shell.wait_for_exit();
        let mut offered = vec!["put", "cas", "scan", "txn", "shard", "serve", "demo"];
        offered.retain(|name| help.lines().any(|line| line.trim().starts_with(name)));
        assert_eq!(offered.join(" "), expected, "{help}");
    }
}
