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

use std::collections::VecDeque;

use paxosrsm::{Client, Server, Service};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue(VecDeque<String>);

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
            Command::Push(job) => self.0.push_back(job),
            Command::Pop => return self.0.pop_front(),
        }
        None
    }

    fn query(&self, (): ()) -> VecDeque<String> {
        self.0.clone()
    }
}

const USAGE: &str = "usage: queue MEMBERS \
    (serve ID DIR | join ID DIR | push JOB | pop | list | replace OLD NEW ADDRESS)";

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &[&str]) -> anyhow::Result<()> {
    let [members, args @ ..] = args else { anyhow::bail!(USAGE) };
    let client = || members.parse().map(Client::<Queue>::new);
    match *args {
        [mode @ ("serve" | "join"), id, dir] => {
            tracing_subscriber::fmt().with_writer(std::io::stderr).init();
            let builder = Server::builder(id.parse()?, members.parse()?);
            builder.data(dir).join(mode == "join").start(Queue::default()).await?.run().await?;
        }
        ["push", job] => _ = client()?.submit(Command::Push(job.into())).await?,
        ["pop"] => println!("{:?}", client()?.submit(Command::Pop).await?),
        ["list"] => println!("{:?}", client()?.query(()).await?),
        ["replace", old, new, addr] => client()?.replace(old.parse()?, new.parse()?, addr).await?,
        _ => anyhow::bail!(USAGE),
    }
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    run(&args.iter().map(String::as_str).collect::<Vec<_>>())
}
