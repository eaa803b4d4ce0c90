//! A minimal core in a `DurableCore`. Shows which replies wait for the log and which do not.
//!
//! ```text
//! cargo run -p protocol --example quickstart
//! ```

use protocol::{Action, Core, DurableCore, Effects, Immediate, Input, Lsn, NodeId, Time};

/// Allocates ids, and logs each one so that it is not reused after a restart.
#[derive(Default)]
struct IdAllocator {
    allocated: u64,
}

#[derive(Clone, Debug)]
enum Request {
    Allocate,
    Count,
}

/// An approximate count, which need not be durable.
struct Estimate(u64);

impl Immediate for Estimate {
    const SAFE_BECAUSE: &'static str = "the count is only an estimate";
}

impl From<Estimate> for String {
    fn from(Estimate(count): Estimate) -> Self {
        format!("about {count} ids are allocated")
    }
}

impl Core for IdAllocator {
    type Request = Request;
    type Reply = String;
    type Record = u64;
    type Output = ();

    fn step(&mut self, _now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Request { responder, request: Request::Allocate } => {
                self.allocated += 1;
                fx.save(self.allocated);
                // `reply_immediately` would not compile: `String` is not `Immediate`.
                fx.reply(responder, format!("allocated id {}", self.allocated));
            }
            Input::Request { responder, request: Request::Count } => {
                fx.reply_immediately(responder, Estimate(self.allocated));
            }
            Input::Reply(_) | Input::CallFailed { .. } | Input::DiskHealth(_) | Input::Wake => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

pub(crate) fn main() {
    let mut node = DurableCore::new(NodeId(1), IdAllocator::default(), Lsn(0));

    let requests = [(1, Request::Allocate), (2, Request::Allocate), (3, Request::Count)];
    for (request_id, request) in requests {
        println!("request {request_id}: {request:?}");
        node.on_request(Time::ZERO, request_id, None, request);
    }

    // A real driver would append these records to a log on disk.
    let records: Vec<u64> = node.drain_records().collect();
    println!("records for the log: {records:?}");

    // The count is answered at once. Each allocation is answered when its record is durable.
    for durable in 0..=2 {
        node.on_durable(Time::ZERO, Lsn(durable));
        println!("durable records: {durable}, held actions: {}", node.held_count());
        while let Some(Action::Reply { request_id, reply }) = node.next_action() {
            println!("  reply to request {request_id}: {reply:?}");
        }
    }
}
