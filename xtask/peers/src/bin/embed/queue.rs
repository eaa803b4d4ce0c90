//! The service that both libraries replicate.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

pub(crate) type Job = String;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Push(Job),
    Pop,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue(VecDeque<Job>);

impl Queue {
    /// Applies a command, and returns the job that it has removed.
    pub(crate) fn execute(&mut self, command: Command) -> Option<Job> {
        match command {
            Command::Push(job) => {
                self.0.push_back(job);
                None
            }
            Command::Pop => self.0.pop_front(),
        }
    }

    /// Returns the oldest jobs, at most `count`.
    pub(crate) fn oldest(&self, count: usize) -> Vec<Job> {
        self.0.iter().take(count).cloned().collect()
    }
}
