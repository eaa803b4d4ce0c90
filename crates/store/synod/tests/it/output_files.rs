//! Commands that write to a file that the user names: pipes, links, descriptors, `-` and interruptions.

use std::{
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink},
    process::Stdio,
};

use process_cluster::Topology;

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_USAGE, TestCluster, assert_fails,
    assert_ok, program, synod_path,
};

/// The commands up to the name of their output, and a text that the output contains.
const WRITERS: [(&str, &str); 3] = [
    ("backup --force", "secret"),
    ("get k --to", "secret"),
    ("check history history --html", "<html"),
];

fn store_with_history() -> TestCluster {
    let store = TestCluster::one_node();
    store.run_ok("put k secret");
    let history = r#"{"id":1,"client":1,"call":1,"return":2,"op":"put","key":"a","value":"x","outcome":"ok"}
{"id":2,"client":1,"call":3,"return":4,"op":"get","key":"a","outcome":"ok","result":"x"}"#;
    fs::write(store.dir.path().join("history"), history).unwrap();
    store
}

fn read(store: &TestCluster, name: &str) -> String {
    String::from_utf8_lossy_owned(fs::read(store.dir.path().join(name)).unwrap())
}

#[test]
fn output_goes_into_a_named_pipe() {
    let store = store_with_history();
    let pipe = store.dir.path().join("pipe");
    assert_ok(&program("mkfifo").arg(&pipe).output().unwrap());
    for (line, text) in WRITERS.into_iter().chain([("backup", "secret")]) {
        let reader = BackgroundProcess::start(program("cat").arg(&pipe));
        store.run_ok(&format!("{line} pipe"));
        assert!(fs::metadata(&pipe).unwrap().file_type().is_fifo(), "{line}");
        let (_, output) = reader.wait_for_exit();
        assert!(output.contains(text), "{line}");
    }
}

#[test]
fn output_goes_through_a_link_and_is_private() {
    let store = store_with_history();
    let link = store.dir.path().join("sub/link");
    let target = store.dir.path().join("sub/target");
    fs::create_dir(store.dir.path().join("sub")).and_then(|()| symlink("target", &link)).unwrap();
    for (line, text) in WRITERS {
        // The target is missing at first, and then has other contents.
        for _ in 0..2 {
            store.run_ok(&format!("{line} sub/link"));
            assert!(link.is_symlink() && read(&store, "sub/target").contains(text), "{line}");
            assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o077, 0, "{line}");
            fs::write(&target, "old").unwrap();
        }
        assert_fails(&store.run("backup sub/link"), EXIT_REFUSED, "--force");
        fs::remove_file(&target).unwrap();
        assert_fails(&store.run(&format!("{line} sub")), EXIT_ENVIRONMENT, "Is a directory");
    }
}

#[test]
fn backup_on_standard_output_is_complete_and_alone() {
    let store = store_with_history();
    for name in ["-", "/dev/fd/1"] {
        let output = store.run(&format!("backup {name} -o json"));
        assert_ok(&output);
        fs::write(store.dir.path().join("saved"), output.stdout).unwrap();
        assert_eq!(store.run_json("check backup saved")["keys"], 1);
    }
    let output = store.run_with_closed_stdout("backup -", "");
    assert_fails(&output, EXIT_ENVIRONMENT, "cannot write");
    for line in ["backup -", "restore -"] {
        let Some(terminal) = BackgroundProcess::start_on_terminal(line, &[]) else { return };
        let (exit, output) = terminal.wait_for_exit();
        assert!(exit == EXIT_USAGE && output.contains("is binary"), "{output}");
    }
}

#[test]
fn file_behind_a_descriptor_is_appended_to() {
    let store = store_with_history();
    let path = store.dir.path().join("log");
    for (line, text) in WRITERS {
        fs::write(&path, "earlier").unwrap();
        let log = fs::File::options().append(true).open(&path).unwrap();
        assert_ok(&store.command(&format!("{line} /dev/fd/2")).stderr(log).output().unwrap());
        let written = read(&store, "log");
        assert!(written.starts_with("earlier") && written.contains(text), "{line}");
    }
}

#[test]
fn unusable_output_is_refused_before_the_work() {
    let host = TestCluster::unstarted(Topology::Kv);
    fs::write(host.dir.path().join("history"), "").unwrap();
    for line in [
        "check history history --html",
        "chaos --duration 1s --history",
        "chaos --duration 1s --html",
        "demo --history",
    ] {
        assert_fails(&host.run(&format!("{line} -")), EXIT_USAGE, "is standard output");
        assert_fails(&host.run(&format!("{line} absent/file")), EXIT_ENVIRONMENT, "absent/file");
    }
    assert_fails(&host.run("shell --history-file -"), EXIT_USAGE, "--history-file");
}

#[test]
fn replaced_file_is_a_new_one_with_the_old_permissions_and_link() {
    let host = TestCluster::unstarted(Topology::Kv);
    let path = |name: &str| host.dir.path().join(name);
    host.run_ok("cert create-ca --certs ca");
    for (first, second, name) in [
        ("user add a --role read --users users", "user add b --role read --users users", "users"),
        ("cert create-client --certs ca", "cert create-client --certs ca", "ca/client.crt"),
    ] {
        host.run_ok(first);
        fs::rename(path(name), path("target")).unwrap();
        symlink(path("target"), path(name)).unwrap();
        fs::set_permissions(path("target"), fs::Permissions::from_mode(0o640)).unwrap();
        let old = path("target").metadata().unwrap();
        host.run_ok(second);
        let new = path("target").metadata().unwrap();
        // A power cut could leave half of a change that is made in place.
        assert!(path(name).is_symlink() && new.ino() != old.ino(), "{name}");
        assert_eq!(new.mode(), old.mode(), "{name}");
    }
}

#[test]
fn concurrent_commands_add_each_user_once() {
    let host = TestCluster::unstarted(Topology::Kv);
    let add = |number| {
        let line = format!("user add user-{} --role read --users users", number / 2);
        host.command(&line).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let commands: Vec<_> = (0..16).map(add).collect();
    let mut exits: Vec<_> =
        commands.into_iter().map(|mut child| child.wait().unwrap().code()).collect();
    exits.sort();
    assert_eq!(exits, [[Some(0); 8], [Some(EXIT_REFUSED); 8]].concat());
    assert_eq!(read(&host, "users").matches("[users.user-").count(), 8);
}

#[test]
fn user_is_not_added_to_a_file_that_it_would_make_invalid() {
    let host = TestCluster::unstarted(Topology::Kv);
    fs::write(host.dir.path().join("users"), "users = {}").unwrap();
    assert_fails(&host.run("user add a --role read --users users"), EXIT_ENVIRONMENT, "users file");
    assert_eq!(read(&host, "users"), "users = {}");
}

#[test]
fn certificate_command_that_has_written_only_the_key_can_be_repeated() {
    let host = TestCluster::unstarted(Topology::Kv);
    for (line, name) in [("create-ca", "a/b/ca"), ("create-node db1 --to c/d", "c/d/node")] {
        let line = format!("cert {line} --certs a/b");
        host.run_ok(&line);
        let key = read(&host, &format!("{name}.key"));
        let certificate = host.dir.path().join(format!("{name}.crt"));
        fs::remove_file(&certificate).unwrap();
        host.run_ok(&line);
        assert_eq!(read(&host, &format!("{name}.key")), key);
        assert_eq!(certificate.metadata().unwrap().mode() & 0o777, 0o644);
    }
}

#[test]
fn next_command_deletes_the_file_of_a_killed_command_but_not_of_a_running_one() {
    let host = TestCluster::unstarted(Topology::Kv);
    let files = || fs::read_dir(host.dir.path().join("sub")).unwrap().flatten().collect::<Vec<_>>();
    fs::create_dir(host.dir.path().join("sub")).unwrap();
    // The first write to a file kills this command with SIGXFSZ.
    let script = "ulimit -c 0; ulimit -f 0; exec \"$0\" user add a --role read --users sub/users";
    let mut killed = program("sh");
    killed.args(["-c", script, synod_path()]).current_dir(&host.dir);
    assert_eq!(killed.output().unwrap().status.code(), None);
    let [left] = &files()[..] else { panic!("{:?}", files()) };
    assert_ne!(left.file_name(), "users");

    let as_if_running = fs::File::open(left.path()).unwrap();
    as_if_running.lock().unwrap();
    host.run_ok("user add a --role read --users sub/users");
    assert_eq!(files().len(), 2);
    as_if_running.unlock().unwrap();
    host.run_ok("cert create-ca --certs sub");
    assert!(!left.path().exists() && files().len() == 3, "{:?}", files());
}
