//! The lab's command line. `cargo xtask lab` builds this program with the mutants, and runs it.

use std::{
    fmt::Write,
    fs,
    io::IsTerminal,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use lab::{Assets, Catalog, Script, Worker};
use serde_json::Value;
use tokio::net::TcpListener;

/// The same port on every machine lets a link work there too.
const DEFAULT_PORT: u16 = 7070;

/// Show a layer at work in the browser: step back, cause faults, break a rule.
#[derive(Parser)]
#[command(bin_name = "cargo xtask lab")]
struct Flags {
    /// Start with the first guided run of this layer's chapter.
    #[arg(default_value = "viewservice", conflicts_with = "run")]
    layer: String,
    /// Start with the run in this file.
    #[arg(long, value_name = "FILE")]
    run: Option<PathBuf>,
    /// Write that run to a page that needs no server, and exit.
    #[arg(long, value_name = "FILE.html", requires = "run")]
    export: Option<PathBuf>,
    /// Rewrite the pages in docs/lab/broken, and exit.
    #[arg(long, conflicts_with = "run")]
    export_broken: bool,
    /// Listen on this port of 127.0.0.1 [default: 7070, or a free one if that is taken].
    #[arg(long)]
    port: Option<u16>,
    /// Use this working tree.
    #[arg(long, hide = true, default_value = ".")]
    root: PathBuf,
    /// Read the mutants that this build has from this file.
    #[arg(long, hide = true)]
    mutants: Option<PathBuf>,
    /// Show this recording of a failed test.
    #[arg(long, hide = true)]
    recording: Option<PathBuf>,
    /// Run simulations for a parent process.
    #[arg(long, hide = true)]
    worker: bool,
}

fn main() -> ExitCode {
    let flags = Flags::parse();
    let result = if flags.worker { lab::work() } else { run(flags) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lab: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(flags: Flags) -> Result<()> {
    let mutants = match &flags.mutants {
        Some(path) => serde_json::from_value(read_json(path)?)?,
        None => Vec::new(),
    };
    let catalog = Catalog { root: flags.root, mutants };
    if flags.export_broken {
        return export_broken_runs(&catalog);
    }
    check_layer(&catalog, &flags.layer)?;

    // The fragment of the page's address says what the page shows first.
    let mut fragment = format!("#layer={}", flags.layer);
    if let Some(path) = &flags.run {
        let script = Script::read(path)?;
        let mutant = catalog.mutant(&script.text)?;
        let mut run = execute(&script)?;
        if let Some(path) = flags.export {
            run["mutant"] = mutant.cloned().into();
            return write_page(&path, &lab::export(&script.title, run, Assets::Inline));
        }
        let lines: Vec<String> = serde_json::from_value(run["lines"].take())?;
        fragment = format!("#play={}", percent_encode(&lines.join("\n")));
    }

    let mut recording_page = None;
    if let Some(path) = &flags.recording {
        let recording = read_json(path)?;
        ensure!(recording["frames"][0].is_object(), "the test failed before its first event");
        recording_page = Some(lab::export("A failed test", recording, Assets::Linked));
        fragment = "#end".into();
    }

    let listener = listen(flags.port).await?;
    let address = format!("http://{}/{fragment}", listener.local_addr()?);
    println!("The lab is at {address}\nCtrl-C stops it.");
    if std::io::stdout().is_terminal() {
        open_browser(&address);
    }
    lab::serve(listener, catalog, recording_page).await
}

/// Executes `script` in a new worker, and returns the run's lines and frames.
fn execute(script: &Script) -> Result<Value> {
    Worker::new(std::env::current_exe()?).execute(&script.text, None)
}

fn export_broken_runs(catalog: &Catalog) -> Result<()> {
    for script in catalog.broken_runs()? {
        let page = lab::export_broken(&script, execute(&script)?);
        write_page(&catalog.root.join(format!("docs/lab/broken/{}.html", script.name)), &page)?;
    }
    Ok(())
}

/// Fails unless the chapter of `layer` has a guided run.
fn check_layer(catalog: &Catalog, layer: &str) -> Result<()> {
    let (guided, _) = Script::read_course(&catalog.root)?;
    let mut layers: Vec<_> = guided.iter().filter_map(|script| script.chapter.as_deref()).collect();
    layers.dedup();
    ensure!(layers.contains(&layer), "there is no such layer; use {}", layers.join(", "));
    Ok(())
}

/// Listens on `port`. Without one, tries the default port and then any free one.
async fn listen(port: Option<u16>) -> Result<TcpListener> {
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let listener = match bind(port.unwrap_or(DEFAULT_PORT)).await {
        Err(_) if port.is_none() => bind(0).await,
        listener => listener,
    };
    listener.context("cannot listen; choose another --port")
}

fn open_browser(address: &str) {
    let mut open = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
    // Without a browser, the printed address is enough.
    let _ = open.arg(address).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
}

fn write_page(path: &Path, page: &str) -> Result<()> {
    fs::write(path, page).with_context(|| format!("cannot write {}", path.display()))?;
    println!("Wrote {}.", path.display());
    Ok(())
}

fn read_json(path: &Path) -> Result<Value> {
    let parse = || anyhow::Ok(serde_json::from_slice(&fs::read(path)?)?);
    parse().with_context(|| format!("cannot read {}", path.display()))
}

fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() {
            encoded.push(char::from(byte));
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}
