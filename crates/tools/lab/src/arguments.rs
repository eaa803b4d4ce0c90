//! The arguments of one command of a run.

use std::{ops::RangeInclusive, str::FromStr, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use goldenscript::{ArgumentConsumer, Command};
use protocol::NodeId;

/// The longest duration in a command.
const MAX_DURATION: Duration = Duration::from_secs(60);

/// The arguments that have not been taken yet.
pub(crate) struct Arguments<'a>(pub(crate) ArgumentConsumer<'a>);

impl<'a> Arguments<'a> {
    pub(crate) fn new(command: &'a Command) -> Self {
        Self(command.consume_args())
    }

    /// Takes the next positional argument. `what` describes it for the error.
    pub(crate) fn text(&mut self, what: &str) -> Result<&'a str> {
        self.0.next_pos().filter(|text| !text.is_empty()).with_context(|| format!("add {what}"))
    }

    pub(crate) fn number<T: FromStr>(&mut self, what: &str) -> Result<T> {
        let text = self.text(what)?;
        text.parse().map_err(|_| anyhow!("{text} is not {what}"))
    }

    pub(crate) fn duration(&mut self) -> Result<Duration> {
        let duration = Duration::from_millis(self.number("a time in milliseconds")?);
        ensure!(duration <= MAX_DURATION, "use at most {} ms", MAX_DURATION.as_millis());
        Ok(duration)
    }

    /// Takes the name of one of `nodes`.
    pub(crate) fn node(&mut self, nodes: &[NodeId]) -> Result<NodeId> {
        node_named(self.text("a node, such as n1")?, nodes)
    }

    /// Takes `key=NUMBER`, which must be in `range`.
    pub(crate) fn option(&mut self, key: &str, range: RangeInclusive<u64>) -> Result<Option<u64>> {
        let Some(text) = self.0.take_key(key) else { return Ok(None) };
        match text.parse() {
            Ok(number) if range.contains(&number) => Ok(Some(number)),
            _ => Err(anyhow!("{key} must be from {} to {}", range.start(), range.end())),
        }
    }

    /// Fails if an argument is left.
    pub(crate) fn finish(&self) -> Result<()> {
        self.0.reject_next().map_err(|error| anyhow!("{error}"))
    }
}

pub(crate) fn node_named(name: &str, nodes: &[NodeId]) -> Result<NodeId> {
    let node = nodes.iter().find(|node| node.to_string() == name);
    let names = || nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    node.copied().with_context(|| format!("there is no node {name}; use one of {}", names()))
}
