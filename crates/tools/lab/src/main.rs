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
    let Err(error) = (if flags.worker { lab::work() } else { run(flags) }) else {
        return ExitCode::SUCCESS;
    };
    eprintln!("lab: {error:#}");
    ExitCode::FAILURE
}

#[tokio::main(flavor = "current_thread")]
async fn run(flags: Flags) -> Result<()> {
    let mutants = flags.mutants.as_deref().map(read_json).transpose()?;
    let mutants = mutants.map(serde_json::from_value).transpose()?.unwrap_or_default();
    let catalog = Catalog { root: flags.root, mutants };
    let execute = |run: &str| Worker::new(std::env::current_exe()?).execute(run, None);
    if flags.export_broken {
        return catalog.broken_runs()?.iter().try_for_each(|script| {
            let page = lab::export_broken(script, execute(&script.text)?);
            write_page(&catalog.root.join(format!("docs/lab/broken/{}.html", script.name)), &page)
        });
    }
    let (guided, _) = Script::read_course(&catalog.root)?;
    let mut layers: Vec<_> = guided.into_iter().filter_map(|script| script.chapter).collect();
    layers.dedup();
    ensure!(layers.contains(&flags.layer), "there is no such layer; use {}", layers.join(", "));
    let mut fragment = format!("#layer={}", flags.layer);
    if let Some(path) = &flags.run {
        let script = Script::read(path)?;
        let mutant = catalog.mutant(&script.text)?;
        let mut run = execute(&script.text)?;
        if let Some(path) = flags.export {
            run["mutant"] = mutant.cloned().into();
            return write_page(&path, &lab::export(&script.title, run, Assets::Inline));
        }
        let lines: Vec<String> = serde_json::from_value(run["lines"].take())?;
        fragment = format!("#play={}", percent_encode(&lines.join("\n")));
    }
    let recording = flags.recording.as_deref().map(read_json).transpose()?;
    if let Some(recording) = &recording {
        ensure!(recording["frames"][0].is_object(), "the test failed before its first event");
        fragment = "#end".into();
    }
    let recording = recording.map(|run| lab::export("A failed test", run, Assets::Linked));
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let listener = match bind(flags.port.unwrap_or(DEFAULT_PORT)).await {
        Err(_) if flags.port.is_none() => bind(0).await,
        listener => listener,
    };
    let listener = listener.context("cannot listen; choose another --port")?;
    let address = format!("http://{}/{fragment}", listener.local_addr()?);
    println!("The lab is at {address}\nCtrl-C stops it.");
    if std::io::stdout().is_terminal() {
        // Without a browser, the printed address is enough.
        let mut open = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
        let _ = open.arg(address).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    }
    lab::serve(listener, catalog, recording).await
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
    text.bytes().fold(String::new(), |mut encoded, byte| {
        let _ = if byte.is_ascii_alphanumeric() {
            write!(encoded, "{}", char::from(byte))
        } else {
            write!(encoded, "%{byte:02X}")
        };
        encoded
    })
}
