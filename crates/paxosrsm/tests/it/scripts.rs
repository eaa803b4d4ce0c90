//! Runs the golden scripts in `tests/scripts` on a single replica with sessions.

use std::error::Error;

use bytes::Bytes;
use goldenscript::{Context, Runner};
use paxosrsm::{
    ClientId, Codec, SeqNum,
    conformance::CommandRecorder,
    core::{Config, Replica},
    message::{Output, Reply, Request},
    sessions::{Command, Response, Sessions},
    single_node::{SingleNode, SingleNodeRecord},
    snapshot::{Job, JobResult, Restored, to_file},
    state_machine::Raw,
};
use protocol::{DurableCore, Lsn, NodeId, Time};
use simulator::Driver;

const ME: NodeId = NodeId(1);
/// A session table small enough for a script to cause an eviction.
const MAX_SESSIONS: usize = 2;

type Machine = Sessions<CommandRecorder>;

struct Harness {
    node: Driver<Replica<SingleNode>>,
    snapshot: Bytes,
}

impl Harness {
    /// Starts a replica with this state and an empty log.
    fn start(restored: Restored<Machine>) -> Self {
        let consensus = SingleNode::recover(ME, restored.applied, []).expect("an empty log");
        let replica = Replica::new(Config::new(ME), consensus, restored);
        let mut node = Driver::new(DurableCore::new(ME, replica, Lsn(0)));
        node.run_until(Time::ZERO);
        Self { node, snapshot: Bytes::new() }
    }

    fn submit(&mut self, command: &Command<Raw>) {
        self.node.submit(None, Request::command(command.to_bytes()));
    }

    /// Describes the records, outputs and client replies since the last call.
    fn take_events(&mut self) -> String {
        let mut lines = Vec::new();
        for record in self.node.records.drain(..) {
            lines.push(match record {
                SingleNodeRecord::Command(index, _) => format!("logs entry {}", index.0),
                SingleNodeRecord::Floor(index) => format!("truncates the log below {}", index.0),
            });
        }

        for output in self.node.outputs.drain(..) {
            lines.push(match output {
                Output::Applied { index, .. } => format!("applies entry {}", index.0),
                Output::Job(Job::Save { upto, payload, .. }) => {
                    self.snapshot = to_file(upto, payload);
                    format!("writes a snapshot of the entries below {}", upto.0)
                }
                Output::Membership { .. } | Output::Notice(..) | Output::Leader(_) => continue,
                other => format!("outputs {other:?}"),
            });
        }

        for (_, reply) in self.node.replies.drain(..) {
            let Reply::Done(reply) = reply else { panic!("unexpected reply: {reply:?}") };
            let response = Response::<u64>::decode(&reply.bytes).expect("a valid response");
            lines.push(format!("replies {response:?}"));
        }

        lines.join("\n")
    }
}

impl Runner for Harness {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &Self::Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut next_arg = || args.next_pos().map(str::to_owned).ok_or("an argument is missing");
        let restored = Restored::from_snapshot(&self.snapshot).ok_or("no snapshot");

        match line.name.as_str() {
            "register" => self.submit(&Command::Register { nonce: 0 }),
            "execute" => self.submit(&Command::Execute {
                client: ClientId::lowest(next_arg()?.parse()?),
                seq: SeqNum(next_arg()?.parse()?),
                command: Raw(next_arg()?.into()),
            }),
            "sync" => self.node.sync(),
            "snapshot" => {
                let covering = self.node.core().applied();
                self.node.call(None, Request::Snapshot { covering });
            }
            "sync_snapshot" => {
                let Restored { applied, size, .. } = restored?;
                self.node.call(None, Request::JobDone(JobResult::Saved { upto: applied, size }));
            }
            "restore" => *self = Self::start(restored?),
            "state" => {
                return Ok(format!(
                    "{:?}",
                    self.node.core().machine::<Machine>().unwrap().service()
                ));
            }
            name => return Err(format!("invalid command {name}").into()),
        }
        Ok(self.take_events())
    }
}

#[test]
fn golden_scripts_match_recorded_output() {
    let initial = || Sessions::with_limit(CommandRecorder::default(), MAX_SESSIONS);
    simulator::run_scripts("tests/scripts", || Harness::start(Restored::initial(initial())));
}
