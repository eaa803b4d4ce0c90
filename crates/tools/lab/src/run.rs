//! A run as text: a golden script, or its commands alone, one in each line.

use std::{collections::VecDeque, error::Error};

use anyhow::{Context as _, Result, ensure};
use goldenscript::{Command, Context, Runner};

use crate::{
    arguments::Arguments,
    layers,
    session::{Executed, Frame, MAX_STEPS, Simulation, keep_latest},
};

/// The maximum number of lines of a run.
const MAX_LINES: usize = 10_000;

/// A simulation, and the commands that have led to its state. `docs/guides/lab.md` lists the commands.
#[derive(Default)]
pub struct Run {
    lines: Vec<String>,
    simulation: Option<Box<dyn Simulation>>,
}

impl Run {
    /// Returns the commands so far. They lead to the same state in a new run.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Executes the commands in `text`, and returns the latest frames that they yield.
    ///
    /// # Errors
    ///
    /// If a command is invalid, or waits in vain. The run must not be used after that.
    pub fn execute(&mut self, text: &str) -> Result<Vec<Frame>> {
        let mut frames = VecDeque::<Frame>::new();
        for command in parse(text)? {
            frames.extend(self.execute_one(&command).with_context(|| command.to_string())?);
            keep_latest(&mut frames);

            // A cause follows its violation, so no branch from an earlier frame has that line.
            if command.name == "cause"
                && let Some(frame) = frames.back_mut()
                && let Some(violation) = &mut frame.violation
            {
                violation.cause = command.consume_args().next_pos().map(String::from);
            }
        }
        Ok(frames.into())
    }

    fn execute_one(&mut self, command: &Command) -> Result<Vec<Frame>> {
        ensure!(self.lines.len() < MAX_LINES, "the run has {MAX_LINES} lines; begin a new one");
        let mut arguments = Arguments::new(command);
        let simulation = match &mut self.simulation {
            Some(simulation) => simulation,
            None => {
                ensure!(command.name == "start", "begin the run with `start LAYER`");
                self.simulation.insert(layers::start(&mut arguments)?)
            }
        };

        if command.name == "cause" {
            arguments.text("a text in quotes")?;
            self.lines.push(command.to_string());
            arguments.finish()?;
            return Ok(Vec::new());
        }

        let Some(executed) = simulation.execute(&command.name, &mut arguments)? else {
            return Ok(Vec::new());
        };
        arguments.finish()?;
        Ok(self.add_line(command, executed))
    }

    /// Adds the line of `command` to the run. Returns its frames, each with its place in the run.
    fn add_line(&mut self, command: &Command, executed: Executed) -> Vec<Frame> {
        let Executed { mut frames, steps } = executed;

        // `next` is recorded as steps, which add to those of the last line. No other command may
        // merge lines, since the page keeps frames that refer to them by number.
        let is_next = command.name == "next";
        let mut earlier_steps = 0;
        if is_next
            && let Some(last_steps) = self.steps_of_last_line()
            && last_steps + steps <= MAX_STEPS
        {
            earlier_steps = last_steps;
            self.lines.pop();
        }

        for frame in &mut frames {
            // A frame without steps is the result of the command's own line.
            frame.lines = if frame.steps == 0 { self.lines.len() + 1 } else { self.lines.len() };
            frame.steps += earlier_steps;
        }

        let line =
            if is_next { format!("step {}", earlier_steps + steps) } else { command.to_string() };
        self.lines.push(line);
        frames
    }

    /// Returns `N` if the last line is `step N`.
    fn steps_of_last_line(&self) -> Option<u64> {
        self.lines.last()?.strip_prefix("step ")?.parse().ok()
    }
}

/// Prints a line for each event, and for a violation.
impl Runner for Run {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut output = String::new();
        for frame in self.execute_one(command)?.iter().filter(|frame| frame.guide.is_none()) {
            if !frame.event.actor.is_empty() || frame.steps == 0 {
                output += &format!("{}\n", frame.event.sentence);
            }
            if let Some(violation) = &frame.violation {
                output += &format!("VIOLATION: {}\n", violation.message);
            }
        }
        Ok(output)
    }
}

/// Returns the commands of a golden script. A script without `---` has only commands.
fn parse(text: &str) -> Result<Vec<Command>> {
    struct Collect(Vec<Command>);

    impl Runner for Collect {
        type Command = Command;

        fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
            self.0.push(command.clone());
            Ok(String::new())
        }
    }

    let has_outputs = text.lines().any(|line| line == "---");
    let script = if has_outputs { text.to_owned() } else { format!("{}\n---\n", text.trim()) };
    let mut commands = Collect(Vec::new());
    goldenscript::generate(&mut commands, &script)
        .ok()
        .context("this is not a list of commands; put text with special characters in quotes")?;
    Ok(commands.0)
}
