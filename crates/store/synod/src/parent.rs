//! Lets a parent process make sure that this process does not outlive it.
//!
//! A parent cannot stop its children if it is killed by SIGKILL. So the parent of a local test
//! cluster gives each node a pipe as its standard input. The system closes the pipe when the parent
//! ends, and the node then exits.

use std::{env, io, process, thread};

use crate::error::Exit;

/// The environment variable by which the parent says that standard input is such a pipe.
const EXIT_WITH_PARENT_VAR: &str = "SYNOD_EXIT_WITH_PARENT";

/// Makes this process exit when its parent ends, if the parent has asked for that.
pub(crate) fn exit_with_parent() {
    if env::var_os(EXIT_WITH_PARENT_VAR).is_some() {
        thread::spawn(|| {
            // The parent writes nothing, so this returns when the pipe closes.
            let _ = io::stdin().read_line(&mut String::new());
            process::exit(Exit::HungUp as i32);
        });
    }
}
