//! The project *transactions*: atomic and isolated changes to keys that three replicated groups hold.
//!
//! [`Host::group`] starts a replica of a group, and [`Host::group_client`] calls a group.

use std::{collections::BTreeSet, fmt, process::ExitCode};

use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    Client, Host, Operation, Program, Request, key_value,
    processes::{self, Command, Commands},
};

/// The servers of each group. The number of a group is its index here.
pub const GROUPS: [[NodeId; 3]; 3] = [
    [NodeId(1), NodeId(2), NodeId(3)],
    [NodeId(4), NodeId(5), NodeId(6)],
    [NodeId(7), NodeId(8), NodeId(9)],
];

/// Returns the number of the group that holds `key`, which its first byte decides.
///
/// ```
/// use project::transactions::group_of_key;
///
/// assert_eq!(["ada", "bob", "cy", "dan"].map(group_of_key), [0, 1, 2, 0]);
/// ```
#[must_use]
pub fn group_of_key(key: &str) -> usize {
    let first = key.bytes().next().unwrap_or_default();
    (i16::from(first) - i16::from(b'a')).rem_euclid(GROUPS.len() as i16) as usize
}

/// Returns the number of the group to which `server` belongs.
///
/// # Panics
///
/// If `server` is in none of the [`GROUPS`].
#[must_use]
pub fn group_of_server(server: NodeId) -> usize {
    let group = GROUPS.iter().position(|members| members.contains(&server));
    group.unwrap_or_else(|| panic!("{server} is no server of a group"))
}

/// Operations that take effect together if all conditions hold, and otherwise not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// The conditions, on the values before the first operation. There may be none.
    pub conditions: Vec<Condition>,
    /// At least one operation. They run in this order, so a get sees the writes before it.
    pub operations: Vec<Operation>,
}

/// The condition that a key has exactly this value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The key to test.
    pub key: String,
    /// The value that the key must have, or `None` if it must have none.
    pub value: Option<String>,
}

/// The result of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All operations have taken effect. Holds the result of each [`Operation`], in their order.
    Committed(Vec<Option<String>>),
    /// A condition was false, and no operation has taken effect. A conflict is no reason to refuse.
    Refused,
}

impl Request for Transaction {
    type Reply = Outcome;
}

impl Transaction {
    /// Returns the keys of all conditions and operations.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<&str> {
        let tested = self.conditions.iter().map(|condition| condition.key.as_str());
        tested.chain(self.operations.iter().map(Operation::key)).collect()
    }

    /// Returns the numbers of the groups that hold the [`keys`](Self::keys).
    #[must_use]
    pub fn groups(&self) -> BTreeSet<usize> {
        self.keys().into_iter().map(group_of_key).collect()
    }
}

/// Shows the transaction as one types it in the shell, such as `if a 1; if-missing b; put b 2; get c`.
impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let conditions = self.conditions.iter().map(Condition::to_string);
        let operations = self.operations.iter().map(Operation::to_string);
        f.write_str(&conditions.chain(operations).collect::<Vec<_>>().join("; "))
    }
}

/// Shows `if KEY VALUE`, or `if-missing KEY` for a key that must have no value.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "if {} {value}", self.key),
            None => write!(f, "if-missing {}", self.key),
        }
    }
}

/// A store with transactions.
pub trait Design: 'static {
    /// The client.
    type Client: Client<Transaction>;

    /// Further servers, which never crash. Only Synod's own layer may have one, for its shardmaster.
    #[doc(hidden)]
    const EXTRA_SERVERS: &'static [NodeId] = &[];

    /// Runs a server of one of the [`GROUPS`] for ever. After a crash it is called again, with the same
    /// disk. Write it as an `async fn`.
    fn run_server(host: Host) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Returns all that runs in this project.
#[must_use]
pub fn program<D: Design>() -> Program<Transaction> {
    Program {
        servers: [GROUPS.as_flattened(), D::EXTRA_SERVERS].concat(),
        run_server: |host| Box::pin(D::run_server(host)),
        new_client: |host| Box::new(D::Client::new(host)),
    }
}

/// The `main` of a program that runs the design as real processes, with a shell.
pub fn run<D: Design>() -> ExitCode {
    processes::main(&program::<D>(), &COMMANDS)
}

/// The shell's commands. Each line is one transaction.
const COMMANDS: Commands<Transaction> = Commands {
    help: "\
STEP; STEP; ...    runs a transaction, such as `if ada 5; put ada 0; put bob 5`. Its steps are:
get KEY            reads a value
put KEY VALUE      sets a value
append KEY VALUE   adds to a value
if KEY VALUE       requires a value before the transaction
if-missing KEY     requires that the key has no value before the transaction",
    at_start: &[],
    parse: |words| parse(words).map(Command::Execute),
    show,
};

/// Reads the words of a transaction. A step ends with a word that ends with a semicolon.
fn parse(words: &[&str]) -> Option<Transaction> {
    let mut transaction = Transaction::default();
    for step in words.split_inclusive(|word| word.ends_with(';')) {
        let step: Vec<_> = step
            .iter()
            .filter(|word| **word != ";")
            .map(|word| word.trim_end_matches(';'))
            .collect();
        match step[..] {
            ["if", key, value] => {
                transaction
                    .conditions
                    .push(Condition { key: key.into(), value: Some(value.into()) });
            }
            ["if-missing", key] => {
                transaction.conditions.push(Condition { key: key.into(), value: None });
            }
            _ => transaction.operations.push(Operation::parse(&step)?),
        }
    }
    (!transaction.operations.is_empty()).then_some(transaction)
}

fn show(transaction: &Transaction, outcome: Outcome) -> String {
    let Outcome::Committed(results) = outcome else {
        return "refused: a condition is false".to_owned();
    };
    let results = transaction.operations.iter().zip(results);
    let shown: Vec<_> =
        results.map(|(operation, result)| (key_value::COMMANDS.show)(operation, result)).collect();
    format!("committed: {}", shown.join("; "))
}
