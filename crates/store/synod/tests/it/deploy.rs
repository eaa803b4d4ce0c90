//! The command lines in `docs/deploy` start a node.

use rustix::process::Signal;

use crate::harness::{BackgroundProcess, assert_ok, command, signal, tempdir};

const FILES: [&str; 4] = [
    include_str!("../../../../../docs/deploy/synod.service"),
    include_str!("../../../../../docs/deploy/Containerfile"),
    include_str!("../../../../../docs/deploy/compose.yaml"),
    include_str!("../../../../../docs/deploy/kubernetes.yaml"),
];

/// What the files name, and what the test uses instead: no delay, a free port, and hosts that do not exist.
const REPLACEMENTS: [(&str, &str); 8] = [
    ("--shutdown-delay=5s", "--shutdown-delay=0s"),
    ("0.0.0.0:7001", "0.0.0.0:0"),
    ("127.0.0.1:7001", "127.0.0.1:1"),
    (":7001", ".invalid:1"),
    ("/var/lib/synod", "data"),
    ("/etc/synod", "certs"),
    ("$(POD)", "synod-0"),
    ("$(NAMESPACE)", "default"),
];

/// Returns the flags after the word `start`. The files write each as one word, `--flag=value`.
fn start_flags(file: &str) -> String {
    let lines = file.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = lines.flat_map(str::split_whitespace).filter(|word| !matches!(*word, "-" | "\\"));
    let words = words.map(|word| word.trim_matches(['[', ']', '"', ',']));
    let flags = words.skip_while(|word| *word != "start").skip(1);
    flags.take_while(|word| word.starts_with("--")).collect::<Vec<_>>().join(" ")
}

#[test]
fn each_command_line_starts_a_node_that_stops_on_sigterm() {
    for file in FILES {
        let mut flags = start_flags(file);
        assert!(flags.contains("--listen=0.0.0.0:7001") && flags.contains("--data="), "{file}");
        for (from, to) in REPLACEMENTS {
            flags = flags.replace(from, to);
        }
        assert!(flags.contains("--certs=certs") && flags.contains("--users=certs/"), "{file}");

        let dir = tempdir();
        for line in [
            "cert create-ca --certs certs",
            "cert create-node db1 --certs certs",
            "user add a --role read --users certs/users.toml",
        ] {
            assert_ok(&command(line).current_dir(&dir).output().unwrap());
        }

        let mut node =
            BackgroundProcess::start(command(&format!("start {flags}")).current_dir(&dir));
        node.wait_for_output("is listening on");
        signal(node.child.id(), Signal::TERM);
        let (exit, output) = node.wait_for_exit();
        assert_eq!(exit, 0, "{flags}: {output}");
    }
}

/// Nodes that lack their volumes would obey it, and found a second store.
#[test]
fn no_file_runs_init() {
    for file in FILES {
        assert!(!file.split(|letter: char| !letter.is_alphanumeric()).any(|word| word == "init"));
    }
}

/// With `Parallel`, a rolling update waits only for the pods with higher numbers.
#[test]
fn kubernetes_stops_no_pod_by_itself_for_an_update() {
    for file in FILES.iter().filter(|file| file.contains("podManagementPolicy: Parallel")) {
        assert!(file.contains("updateStrategy:\n    type: OnDelete\n"));
    }
}

/// `synod restore -` needs a temporary file.
#[test]
fn container_with_a_read_only_root_has_a_volume_for_temporary_files() {
    for file in FILES {
        let is_read_only = file.contains("readOnlyRootFilesystem: true");
        assert!(!is_read_only || file.contains("mountPath: /tmp\n"), "{file}");
    }
}
