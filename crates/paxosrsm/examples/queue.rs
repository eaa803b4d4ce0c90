//! A job queue that three processes replicate, with its client and the replacement of a node.
//!
//! ```sh
//! cargo build -p paxosrsm --example queue && PATH=$PWD/target/debug/examples:$PATH
//! members=1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
//! for id in 1 2 3; do queue $members serve $id data/$id & done
//! queue $members push "wash the car"
//!
//! # Node 4 takes the place of node 3, which may be dead.
//! queue $members,4=127.0.0.1:7004 join 4 data/4 &
//! queue $members replace 3 4 127.0.0.1:7004
//! queue $members pop
//! ```
//!
//! A group of only one node starts with `found` the first time, and with `serve` from then on.

use std::collections::VecDeque;

use paxosrsm::{Builder, Client, Server, Service};
use serde::{Deserialize, Serialize};

/// The replicated state.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    jobs: VecDeque<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Push(String),
    Pop,
}

impl Service for Queue {
    type Command = Command;
    type Response = Option<String>;
    type Query = ();
    type QueryResult = VecDeque<String>;

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Push(job) => {
                self.jobs.push_back(job);
                None
            }
            Command::Pop => self.jobs.pop_front(),
        }
    }

    fn query(&self, (): ()) -> VecDeque<String> {
        self.jobs.clone()
    }
}

const USAGE: &str = "usage: queue MEMBERS \
    ((serve | found | join) ID DIR | push JOB | pop | list | replace OLD NEW ADDRESS)";

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &[&str]) -> anyhow::Result<()> {
    match *args {
        [members, mode @ ("serve" | "found" | "join"), id, dir] => {
            let builder = Server::builder(id.parse()?, members.parse()?);
            serve(builder.data(dir).join(mode == "join").found_alone(mode == "found")).await
        }
        [members, ref request @ ..] => call(members, request).await,
        [] => anyhow::bail!(USAGE),
    }
}

/// Runs a replica until Ctrl-C, or until its group removes it.
async fn serve(builder: Builder) -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let server = builder.start(Queue::default()).await?;
    server.run().await?;
    Ok(())
}

/// Sends one request to the group. The client finds the leader, and retries.
async fn call(members: &str, request: &[&str]) -> anyhow::Result<()> {
    let client = || members.parse().map(Client::<Queue>::new);
    match *request {
        ["push", job] => {
            client()?.submit(Command::Push(job.into())).await?;
        }
        ["pop"] => println!("{:?}", client()?.submit(Command::Pop).await?),
        ["list"] => println!("{:?}", client()?.query(()).await?),
        ["replace", old, new, addr] => client()?.replace(old.parse()?, new.parse()?, addr).await?,
        _ => anyhow::bail!(USAGE),
    }
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let owned_args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = owned_args.iter().map(String::as_str).collect();
    run(&args)
}
