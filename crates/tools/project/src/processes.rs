//! Runs a design as real processes, on TCP and files.
//!
//! The program starts itself once for each server, and then reads the commands of a [`shell`]. All data is
//! in a temporary directory, which is deleted at the end.

mod servers;
mod shell;

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::{self, Read},
    panic,
    path::{Path, PathBuf},
    process::{self, ExitCode},
    sync::Arc,
    thread,
};

use anyhow::{Context, Result, bail};
use net::{Addr, Network, TcpNetwork};
use protocol::{Gid, NodeId};
use tracing::{Level, level_filters::LevelFilter};
use tracing_subscriber::{filter::Targets, prelude::*};
use wal::{NodeStorage, RealDisk};

pub(crate) use shell::{Command, Commands};

use crate::{
    Machine, Program, Request, decode,
    machine::{Port, open_or_init},
};

/// The argument with which the program starts itself as a server. The node's id and the directory follow.
const SERVE: &str = "--serve";
/// The file in the directory that has the [`Addrs`].
const ADDRESSES_FILE: &str = "addresses";

/// The address of each port of each server.
type Addrs = BTreeMap<(NodeId, Port), Addr>;

/// Does what the arguments of this process ask for.
pub(crate) fn main<Q: Request + Clone + Sync>(
    program: &Program<Q>,
    commands: &Commands<Q>,
) -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let run = async {
        match &arguments[..] {
            [] => shell::run(program, commands).await,
            [flag, id, dir] if flag == SERVE => serve(program, id.parse()?, Path::new(dir)).await,
            _ => bail!("this program takes no arguments: start it, and type `help`"),
        }
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one server, until it fails or the shell has ended.
async fn serve<Q: Request>(program: &Program<Q>, id: NodeId, dir: &Path) -> Result<()> {
    write_log_to(servers::open_log_file(dir, id)?);

    // A server must not go on without a task that has panicked.
    let print_panic = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        process::exit(1);
    }));

    // The shell holds the other end of the standard input, so no server outlives it, however it ends.
    thread::spawn(|| {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        process::exit(0);
    });

    let addrs = fs::read(dir.join(ADDRESSES_FILE)).context("cannot read the addresses")?;
    let machine = RealMachine { id, addrs: decode(&addrs)?, data: Some(dir.join(id.to_string())) };
    Err(program.run_server(id, Arc::new(machine), net::random_nonce()).await)
}

/// Sends the `tracing` events of this process to `file`, from the level `INFO` on.
fn write_log_to(file: File) {
    let filter = Targets::new().with_default(Level::INFO).with_target("tarpc", LevelFilter::OFF);
    let format = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(Arc::new(file));
    tracing_subscriber::registry().with(filter).with(format).init();
}

/// This computer's loopback network, and a directory in its file system.
struct RealMachine {
    id: NodeId,
    addrs: Addrs,
    /// `None` on a client.
    data: Option<PathBuf>,
}

impl Machine for RealMachine {
    fn network(&self) -> Arc<dyn Network> {
        Arc::new(TcpNetwork)
    }

    fn addr(&self, node: NodeId, port: Port) -> Addr {
        let addr = self.addrs.get(&(node, port));
        addr.unwrap_or_else(|| panic!("only servers have addresses, and {node} is none")).clone()
    }

    fn open_storage(&self, name: &str, group: Gid) -> Result<NodeStorage> {
        let dir = self.data.as_ref().context("a client has no disk")?.join(name);
        Ok(open_or_init(Arc::new(RealDisk::create(&dir)?), self.id, group, wal::Config::small())?)
    }
}
