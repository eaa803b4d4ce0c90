//! The commands that all layers share: time, single events, faults and a guide's words.

use std::{
    collections::VecDeque,
    panic::{self, AssertUnwindSafe},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use layer_simulations::sim_cluster::{SimCluster, SimStore};
use protocol::{NodeId, Time};
use serde::Serialize;
use simulator::{
    CheckResult, DurationRange, Fault,
    observation::{Explanation, InFlight, Observation, PendingEvent},
};

use crate::arguments::{Arguments, node_named};

/// The maximum number of frames that a run returns at once. It returns the latest.
const MAX_FRAMES: usize = 2000;
/// The maximum number of steps of one command.
pub(crate) const MAX_STEPS: u64 = 2_000_000;
/// Of a long `step`, only this many last steps yield frames, which saves most of its time.
const EXPLAINED_STEPS: u64 = 5000;
/// The virtual time after which `next` gives up.
const NEXT_TIMEOUT: Duration = Duration::from_millis(250);
/// The virtual time after which `until` fails.
const UNTIL_TIMEOUT: Duration = Duration::from_secs(20);
/// The page whose tables say what each invariant requires.
const INVARIANTS: &str = include_str!("../../../../docs/reference/invariants.md");

/// The state after an event.
#[derive(Clone, Debug, Serialize)]
pub struct Frame {
    /// The state.
    #[serde(flatten)]
    pub observation: Observation,
    /// The event.
    pub event: Explanation,
    /// This many lines of the run lead to the frame, followed by [`steps`](Self::steps).
    pub lines: usize,
    /// The number of further steps.
    pub steps: u64,
    /// Whether frames are missing before this one.
    pub follows_gap: bool,
    /// The words of a guided run, which stops here.
    pub guide: Option<Guide>,
    /// The invariant that the event has violated. The run ends here.
    pub violation: Option<Violation>,
}

/// A remark, or a question with its choices.
#[derive(Clone, Debug, Serialize)]
pub struct Guide {
    pub text: String,
    pub choices: Vec<Choice>,
}

/// An answer to a question.
#[derive(Clone, Debug, Serialize)]
pub struct Choice {
    pub text: String,
    /// Why it is wrong. `None` for the right answer.
    pub reason: Option<String>,
}

impl Choice {
    /// Parses `ANSWER` or `ANSWER | REASON`.
    fn parse(text: &str) -> Self {
        let (text, reason) = text.split_once('|').unwrap_or((text, ""));
        let reason = Some(reason.trim().to_owned()).filter(|reason| !reason.is_empty());
        Self { text: text.trim().into(), reason }
    }
}

/// A violated invariant, or a panic.
#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// The violated invariant, unless this is another failure.
    pub invariant: Option<Invariant>,
    /// The checker's words.
    pub message: String,
    /// The words of the run's `cause` command.
    pub cause: Option<String>,
}

/// An invariant, as the reference on testing lists it.
#[derive(Clone, Debug, Serialize)]
pub struct Invariant {
    /// The name, with which the checker's message begins.
    pub name: String,
    /// What the invariant requires.
    pub meaning: String,
}

impl Violation {
    pub(crate) fn new(message: String) -> Self {
        let name = message.split(':').next().unwrap_or_default();
        let row = INVARIANTS.lines().find_map(|row| row.strip_prefix(&format!("| {name} | ")));
        let invariant = row.map(|row| Invariant {
            name: name.to_owned(),
            meaning: row.trim_end_matches(" |").to_owned(),
        });
        Self { invariant, message, cause: None }
    }
}

/// What a layer adds to the shared commands.
pub(crate) trait Layer {
    type Store: SimStore;

    /// Executes a command of a client or an operator. Returns a sentence for the case that it sends
    /// nothing yet, or `None` if the layer has no such command.
    fn act(
        &mut self,
        cluster: &mut SimCluster<Self::Store>,
        name: &str,
        arguments: &mut Arguments<'_>,
    ) -> Result<Option<String>>;

    fn inject(cluster: &mut SimCluster<Self::Store>, fault: Fault) {
        cluster.inject(fault);
    }

    /// Runs after each step, and checks what the simulation would check only at its end.
    fn after_step(&mut self, cluster: &mut SimCluster<Self::Store>) -> CheckResult;
}

/// A [`Session`] of any layer.
pub(crate) trait Simulation {
    /// Executes a command. Returns `None` if the run has ended in a violation.
    fn execute(&mut self, name: &str, arguments: &mut Arguments<'_>) -> Result<Option<Executed>>;
}

/// What a command has yielded.
pub(crate) struct Executed {
    pub(crate) frames: Vec<Frame>,
    /// The number of events that the command has let happen in the order of their times.
    pub(crate) steps: u64,
}

/// The faults that a command stands for.
struct FaultCommand {
    faults: Vec<Fault>,
    sentence: String,
}

/// When a command that lets time pass stops. The first limit that is reached counts.
struct Limits<'a> {
    steps: u64,
    end: Time,
    /// A text in the sentence of a new frame.
    text: Option<&'a str>,
}

impl<'a> Limits<'a> {
    /// Parses the command `name`, which is `step`, `run`, `next` or `until`.
    fn parse(name: &str, arguments: &mut Arguments<'a>, now: Time) -> Result<Self> {
        let none = Self { steps: MAX_STEPS, end: Time(u64::MAX), text: None };
        let limits = match name {
            "step" => Self { steps: arguments.number("a number of steps")?, ..none },
            "run" => Self { end: now.plus(arguments.duration()?), ..none },
            // Every sentence contains the empty text.
            "next" => Self { end: now.plus(NEXT_TIMEOUT), text: Some(""), ..none },
            _ => {
                let text = arguments.text("a part of a sentence")?;
                Self { end: now.plus(UNTIL_TIMEOUT), text: Some(text), ..none }
            }
        };
        ensure!((1..=MAX_STEPS).contains(&limits.steps), "take 1 to {MAX_STEPS} steps");
        Ok(limits)
    }
}

pub(crate) struct Session<L: Layer> {
    layer: L,
    cluster: SimCluster<L::Store>,
    /// The sentence of the first frame, until that is shown.
    introduction: Option<String>,
    shows_routine: bool,
    has_failed: bool,
    latest: Explanation,
    /// The frames and the steps of the present command.
    frames: VecDeque<Frame>,
    steps: u64,
}

impl<L: Layer> Simulation for Session<L> {
    fn execute(&mut self, name: &str, arguments: &mut Arguments<'_>) -> Result<Option<Executed>> {
        if self.has_failed {
            return Ok(None);
        }

        self.steps = 0;
        match name {
            "start" => {
                let introduction = self.introduction.take();
                self.show_text(introduction.context("the run has started; begin a new one")?);
            }
            "step" | "next" | "run" | "until" => self.advance(name, arguments)?,
            "pick" | "drop" => self.choose(name, arguments)?,
            "say" | "ask" => self.guide(name, arguments)?,
            "show-routine" | "hide-routine" => {
                self.shows_routine = name == "show-routine";
                let word = if self.shows_routine { "shown" } else { "skipped" };
                self.show_text(format!("From now on, routine events are {word}."));
            }
            _ => match self.faults(name, arguments)? {
                Some(FaultCommand { faults, sentence }) => {
                    for fault in faults {
                        L::inject(&mut self.cluster, fault);
                    }
                    self.show_text(sentence);
                }
                None => self.act(name, arguments)?,
            },
        }
        Ok(Some(Executed { frames: std::mem::take(&mut self.frames).into(), steps: self.steps }))
    }
}

impl<L: Layer> Session<L> {
    pub(crate) fn new(layer: L, cluster: SimCluster<L::Store>, introduction: &str) -> Self {
        Self {
            layer,
            cluster,
            introduction: Some(introduction.to_owned()),
            shows_routine: false,
            has_failed: false,
            latest: Explanation::default(),
            frames: VecDeque::new(),
            steps: 0,
        }
    }

    /// Lets events happen in the order of their times.
    fn advance(&mut self, name: &str, arguments: &mut Arguments<'_>) -> Result<()> {
        let limits = Limits::parse(name, arguments, self.cluster.world.now())?;
        let skipped = if name == "step" { limits.steps.saturating_sub(EXPLAINED_STEPS) } else { 0 };

        let mut is_shown = false;
        while self.steps < limits.steps && !self.has_failed {
            // A command takes at least one step, even if the next event is after its end.
            let Some((id, at)) = self.cluster.world.next_event() else { break };
            if at > limits.end && self.steps > 0 {
                break;
            }

            self.steps += 1;
            if self.steps > skipped {
                self.cluster.world.begin_explanation();
            }
            is_shown = self.perform(|world| world.perform(id), None);

            if self.steps == skipped && !is_shown {
                self.show_time_passes();
            }
            // A violation can end the skipped steps early.
            if self.steps <= skipped
                && let Some(frame) = self.frames.back_mut()
            {
                frame.follows_gap = true;
            }

            if is_shown && limits.text.is_some_and(|text| self.latest.sentence.contains(text)) {
                return Ok(());
            }
        }

        ensure!(name != "until" || self.has_failed, "no such event within {UNTIL_TIMEOUT:?}");
        ensure!(self.steps > 0, "nothing can happen any more; restart a node");
        if !is_shown {
            self.show_time_passes();
        }
        Ok(())
    }

    /// Delivers or drops the event whose name equals or else contains the argument.
    fn choose(&mut self, name: &str, arguments: &mut Arguments<'_>) -> Result<()> {
        let text = arguments.text("the name of an event")?;
        let nth = arguments.option("nth", 1..=99)?.unwrap_or(1) as usize;

        let events = self.cluster.world.events();
        let is_exact = events.iter().any(|event| event.name == text);
        let is_meant = |event: &&PendingEvent| {
            if is_exact { event.name == text } else { event.name.contains(text) }
        };
        let Some(event) = events.iter().filter(is_meant).nth(nth - 1) else {
            let names: Vec<_> = events.iter().map(|event| &*event.name).collect();
            bail!("no such event is pending; these are: {}", names.join(", "));
        };

        if name == "drop" {
            let InFlight { from, to, label, .. } =
                event.message.as_ref().context("only a message can be dropped")?;
            self.cluster.world.lose(event.id);
            self.show_text(format!("The network loses “{}” from {from} to {to}.", label.text));
        } else {
            self.cluster.world.begin_explanation();
            let sentence = format!("“{}” changes nothing, or waits for a paused node.", event.name);
            self.perform(|world| world.perform(event.id), Some(sentence));
        }
        Ok(())
    }

    fn act(&mut self, name: &str, arguments: &mut Arguments<'_>) -> Result<()> {
        self.cluster.world.begin_explanation();
        let sentence = self.layer.act(&mut self.cluster, name, arguments)?;
        let sentence =
            sentence.context("this layer has no such command; docs/guides/lab.md lists them")?;
        self.perform(simulator::World::follow_up, Some(sentence));
        Ok(())
    }

    /// Lets `event` happen and checks the invariants. Returns whether that has yielded a frame, which
    /// it always does if there is a `fallback` sentence.
    fn perform(
        &mut self,
        event: impl FnOnce(&mut simulator::World<L::Store>) -> Result<(), simulator::Violation>,
        fallback: Option<String>,
    ) -> bool {
        let result = panic::catch_unwind(AssertUnwindSafe(|| {
            event(&mut self.cluster.world).map_err(|violation| violation.message)?;
            self.layer.after_step(&mut self.cluster)
        }));
        let failure = result.unwrap_or_else(|panic| Err(simulator::panic_text(&*panic))).err();
        self.has_failed = failure.is_some();

        let is_needed = fallback.is_some() || self.has_failed;
        let event = match self.cluster.world.explain() {
            Some(event) if is_needed || self.shows_routine || !event.is_routine => event,
            None if is_needed => {
                let sentence = fallback.unwrap_or("The next event fails.".into());
                Explanation { sentence, ..Explanation::default() }
            }
            _ => return false,
        };
        self.show(event, failure.map(Violation::new));
        true
    }

    fn guide(&mut self, name: &str, arguments: &mut Arguments<'_>) -> Result<()> {
        let text = arguments.text("a text in quotes")?.to_owned();
        let mut choices = Vec::new();
        while let Some(choice) = arguments.0.next_pos() {
            choices.push(Choice::parse(choice));
        }

        let right = choices.iter().filter(|choice| choice.reason.is_none()).count();
        ensure!(
            name == "say" || right == 1 && choices.len() > 1,
            "add one right answer, and each wrong one as \"ANSWER | REASON\""
        );
        ensure!(name == "ask" || choices.is_empty(), "put the whole text in quotes");

        self.show(Explanation { delivered: None, ..self.latest.clone() }, None);
        let frame = self.frames.back_mut().expect("it was just added");
        frame.guide = Some(Guide { text, choices });
        Ok(())
    }

    /// Returns the faults that a command stands for, and a sentence. `None` if it is no fault.
    fn faults(&self, name: &str, arguments: &mut Arguments<'_>) -> Result<Option<FaultCommand>> {
        let machines = self.cluster.world.observe().nodes;
        let nodes: Vec<_> = machines.iter().map(|node| node.id).collect();

        let fault = match name {
            "crash" | "restart" => {
                let node = arguments.node(&nodes)?;
                let machine =
                    machines.iter().find(|machine| machine.id == node).expect("it is one of them");
                ensure!(!machine.faults.contains(&"disk lost"), "{node} is down for good");
                let state = if machine.is_up { "running" } else { "down" };
                ensure!(machine.is_up == (name == "crash"), "{node} is {state} already");
                if machine.is_up { Fault::Crash(node) } else { Fault::Restart(node) }
            }
            "lose-disk" => Fault::LoseDisk(arguments.node(&nodes)?),
            "pause" => Fault::Pause(arguments.node(&nodes)?, arguments.duration()?),
            "slow-disk" => Fault::SlowDisk(arguments.node(&nodes)?, arguments.duration()?),
            "lossy" => Fault::Lossy { node: arguments.node(&nodes)?, rate: 500 },
            "reconnect" => Fault::Reconnect(arguments.node(&nodes)?),
            "heal" => Fault::Heal,
            "delay" => {
                let from = arguments.node(&nodes)?;
                let to = arguments.node(&nodes)?;
                let delay = arguments.duration()?;
                Fault::Delay { from, to, range: DurationRange::new(delay, delay) }
            }
            "cut" => return cut_link(arguments, &nodes).map(Some),
            "isolate" => return isolate(arguments, &nodes).map(Some),
            _ => return Ok(None),
        };
        let sentence = format!("{fault}.");
        Ok(Some(FaultCommand { faults: vec![fault], sentence }))
    }

    fn show_time_passes(&mut self) {
        let sentence = "Time passes.".into();
        self.show(Explanation { sentence, is_routine: true, ..Explanation::default() }, None);
    }

    fn show_text(&mut self, sentence: String) {
        self.show(Explanation { sentence, ..Explanation::default() }, None);
    }

    fn show(&mut self, event: Explanation, violation: Option<Violation>) {
        self.latest = event.clone();
        self.frames.push_back(Frame {
            observation: self.cluster.world.observe(),
            event,
            lines: 0,
            steps: self.steps,
            follows_gap: false,
            guide: None,
            violation,
        });
        keep_latest(&mut self.frames);
    }
}

/// Parses `cut NODE NODE`.
fn cut_link(arguments: &mut Arguments<'_>, nodes: &[NodeId]) -> Result<FaultCommand> {
    let a = arguments.node(nodes)?;
    let b = arguments.node(nodes)?;
    ensure!(a != b, "name two different nodes");
    Ok(FaultCommand {
        faults: vec![Fault::Cut { from: a, to: b }, Fault::Cut { from: b, to: a }],
        sentence: format!("The link between {a} and {b} is cut."),
    })
}

/// Parses `isolate NODE...`.
fn isolate(arguments: &mut Arguments<'_>, nodes: &[NodeId]) -> Result<FaultCommand> {
    let mut side = vec![arguments.node(nodes)?];
    while let Some(name) = arguments.0.next_pos() {
        side.push(node_named(name, nodes)?);
    }

    let mut faults = Vec::new();
    for &inside in &side {
        for &outside in nodes.iter().filter(|node| !side.contains(node)) {
            faults.push(Fault::Cut { from: inside, to: outside });
            faults.push(Fault::Cut { from: outside, to: inside });
        }
    }

    let names = side.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ");
    let sentence = format!("The network cuts {names} off from the other nodes.");
    Ok(FaultCommand { faults, sentence })
}

/// Drops the frames before the last [`MAX_FRAMES`].
pub(crate) fn keep_latest(frames: &mut VecDeque<Frame>) {
    if frames.len() > MAX_FRAMES {
        frames.drain(..frames.len() - MAX_FRAMES);
        frames[0].follows_gap = true;
    }
}
