//! The flags of transactions.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::StoreFlags;

/// The arguments of `synod txn`.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct TxnFlags {
    #[command(subcommand)]
    pub command: TxnCommand,
    #[command(flatten)]
    pub store_flags: StoreFlags,
}

/// The subcommands of `synod txn`.
#[derive(Clone, Debug, Subcommand)]
pub enum TxnCommand {
    /// Run a transaction: all of its steps are applied, or none.
    #[command(after_help = RUN_HELP)]
    Run {
        /// Run these steps, one per quoted argument. By default they are read from standard input.
        #[arg(value_name = "STEP")]
        steps: Vec<String>,
        /// Read the steps from this file, one per line; `-` is standard input.
        #[arg(long, env = "SYNOD_FILE", conflicts_with = "steps")]
        file: Option<PathBuf>,
    },
    /// Show whether a transaction committed.
    #[command(after_help = STATUS_HELP)]
    Status {
        /// Select the transaction, as printed with an unknown outcome: 17.4@3,77, or just 17.4.
        handle: txn2pc::TxnHandle,
    },
    /// Resolve a pending transaction: commit it if every participant voted yes, otherwise abort it.
    #[command(after_help = RESOLVE_HELP)]
    Resolve {
        /// Select the transaction, as printed with an unknown outcome: 17.4@3,77, or just 17.4.
        handle: txn2pc::TxnHandle,
    },
    /// List prepared transactions with their locked keys and the requests that they block.
    #[command(after_help = PENDING_HELP)]
    Pending,
}

const RUN_HELP: &str = "\
Examples:
  synod txn run 'add account/ada -5 0' 'add account/bob 5'
  synod txn run 'if lock absent' 'put lock mine' 'get queue'
  synod txn run --file move.txn -o json
  synod txn run <<END
  if greeting is hello
  then
    put greeting \"good morning\"
  else
    get greeting
  END

Steps: get KEY, put KEY VALUE, append KEY VALUE, delete KEY, add KEY NUMBER [LEAST [MOST]], token KEY TOKEN.
Conditions: if KEY is VALUE, if KEY version NUMBER, if KEY exists, if KEY absent.
The keys may be anywhere in the store. If a condition does not hold and there is no else, nothing is done
and it ends with 4.";

const STATUS_HELP: &str = "\
Example:
  synod txn status 17.4@3,77

It ends with 0 if it was committed, with 4 if it certainly was not, with 5 if it is still open, and with 3
if nobody knows it: it was never prepared, or it is over and forgotten.";

const RESOLVE_HELP: &str = "\
Example:
  synod txn resolve 17.4@3,77

It ends as synod txn status does. Whoever waits for the transaction need not do this: the store does it.";

const PENDING_HELP: &str = "\
Example:
  synod txn pending --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

Most transactions are prepared for a few milliseconds.";
