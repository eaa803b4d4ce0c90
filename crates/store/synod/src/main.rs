//! The `synod` binary. It chooses the allocator, and all other code is in the library.

use std::{process::ExitCode, thread, time::Duration};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often the allocator is asked to return freed memory to the system.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    thread::spawn(return_freed_memory);
    synod::main()
}

/// By itself, mimalloc returns memory only while the program frees more. A node that a burst of requests
/// has brought to its limit refuses writes, so it frees no more, and would stay full.
fn return_freed_memory() {
    loop {
        thread::sleep(COLLECT_INTERVAL);
        mimalloc::collect(false);
    }
}
