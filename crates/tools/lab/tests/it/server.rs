//! The program: its command line, and what its server refuses.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    os::unix::fs::symlink,
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};
use tempfile::TempDir;

/// The working tree of this repository, seen from the crate's folder, in which its tests run.
const REPOSITORY: &str = "../../..";

/// Returns a command that starts the lab on the working tree at `root`.
fn lab_command(root: &Path) -> Command {
    let mut command = Command::new(simulator::binary_path("lab"));
    command.arg("--root").arg(root);
    command
}

/// A running lab, whose working tree has the docs, the guided runs, and a folder for saved ones.
pub(crate) struct Lab {
    child: Child,
    /// The address that it has printed.
    pub(crate) url: String,
    pub(crate) root: TempDir,
}

impl Lab {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let root = TempDir::new().unwrap();
        fs::create_dir_all(root.path().join("crates/tools/lab/tests/scripts")).unwrap();
        symlink(
            Path::new("runs").canonicalize().unwrap(),
            root.path().join("crates/tools/lab/runs"),
        )
        .unwrap();
        symlink(Path::new("../../../docs").canonicalize().unwrap(), root.path().join("docs"))
            .unwrap();
        let mut command = lab_command(root.path());
        command.args(["--port", "0"]).args(arguments);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        Self { child, url: line.trim().rsplit(' ').next().unwrap().to_owned(), root }
    }

    /// Returns the status and the body of the response.
    fn request(&self, line: &str, host: &str, body: &str) -> (String, String) {
        let mut stream = TcpStream::connect(self.url.split('/').nth(2).unwrap()).unwrap();
        let headers =
            format!("host: {host}\r\ncontent-type: application/json\r\nconnection: close");
        let length = body.len();
        write!(stream, "{line} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\n\r\n{body}")
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].to_owned(), body.to_owned())
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        let (_, reply) = self.request(&format!("POST {path}"), "localhost", &body.to_string());
        serde_json::from_str(&reply).unwrap()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

#[test]
fn only_local_pages_get_only_source_files_and_chapters() {
    let lab = Lab::start(&[]);
    assert!(lab.url.starts_with("http://127.0.0.1:"));
    let secret = lab.root.path().join("secret.rs");
    for path in [&secret, &lab.root.path().join("crates/a.rs"), &lab.root.path().join("crates/a")] {
        fs::write(path, "text").unwrap();
    }
    let get = |path: &str, host| lab.request(&format!("GET {path}"), host, "");
    assert_eq!(get("/crates/a.rs", "127.0.0.1:1"), ("200".into(), "text".into()));
    assert_eq!(get("/crates/a.rs", "example.org").0, "403");
    assert_eq!(get("/docs/layers/wal.md", "localhost").0, "200");
    assert_eq!(get("/docs/layers/..%2fREADME.md", "localhost").0, "404");
    for path in ["a", "../secret.rs", "%2e%2e/secret.rs", secret.to_str().unwrap()] {
        assert_eq!(get(&format!("/crates/{path}"), "localhost").0, "404", "{path}");
    }
}

#[test]
fn files_that_the_page_links_are_served() {
    let lab = Lab::start(&[]);
    let (_, page) = lab.request("GET /", "localhost", "");
    let links = page.split("\"../..").skip(1);
    let paths: Vec<&str> = links.filter_map(|rest| rest.split('"').next()).collect();

    assert!(paths.iter().any(|path| path.ends_with("player.js")), "{page}");
    for path in paths {
        assert_eq!(lab.request(&format!("GET {path}"), "localhost", "").0, "200", "{path}");
    }
}

#[test]
fn unknown_layer_is_refused_with_the_layers_of_the_course() {
    let output = lab_command(Path::new(REPOSITORY)).arg("raft").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    let layers = "viewservice, pbservice, wal, paxos, paxosrsm, kvpaxos, shardmaster, shardkv, \
                  lockmgr, txn2pc";
    assert!(error.contains(layers), "{error}");
}

#[test]
fn saving_refuses_paths_and_existing_files() {
    let lab = Lab::start(&[]);
    let save = |name| lab.post("/api/save", &json!({ "run": "start paxos", "name": name }));
    assert_eq!(save("first")["path"], "crates/tools/lab/tests/scripts/first.txt");
    assert!(save("first")["error"].as_str().unwrap().contains("exists"));
    assert!(save("../first")["error"].as_str().unwrap().contains("letters"));
}

#[test]
fn run_goes_on_after_a_mistake_and_unknown_mutant_is_refused() {
    let lab = Lab::start(&[]);
    let run = |run, command| lab.post("/api/run", &json!({ "run": run, "command": command }));
    assert_eq!(run("start paxos", "crash n1")["lines"], json!(["start paxos", "crash n1"]));
    assert!(run("start paxos\ncrash n1", "crash n2 n3")["error"].is_string());
    assert_eq!(run("start paxos\ncrash n1", "heal")["frames"][0]["nodes"][1]["is_up"], true);
    let error = run("start paxos mutant=minority-quorum", "heal")["error"].take();
    assert!(error.as_str().unwrap().contains("cargo xtask lab"));
}

#[test]
fn broken_run_is_offered_only_if_its_mutant_exists() {
    let mutants = tempfile::NamedTempFile::new().unwrap();
    fs::write(&mutants, r#"[{"name": "runs-duplicates"}]"#).unwrap();
    let lab = Lab::start(&["--mutants", mutants.path().to_str().unwrap()]);
    let (_, page) = lab.request("GET /", "localhost", "");
    assert!(page.contains("mutant=runs-duplicates") && !page.contains("serves-after-freeze"));
}

/// Exports a run with the program, and returns the page's file.
pub(crate) fn export(run: &str, folder: &Path) -> String {
    let page = folder.join("run.html").display().to_string();
    let mut command = lab_command(Path::new(REPOSITORY));
    assert!(command.args(["--run", run, "--export", &page]).status().unwrap().success());
    page
}
