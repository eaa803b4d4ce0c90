//! Puts this program's commands and flags into the errors of the layers.
//!
//! Any program can use a layer, so a layer's error gives the next step in general words. Many of these
//! errors arrive here as text: in a log line, or as the cause of another error. So the words are
//! replaced in the text, just before it is printed.

/// A next step, as a layer words it and as a user of this program takes it.
#[derive(Clone, Copy, Debug)]
pub struct NextStep {
    /// The words in the layer's error.
    pub general: &'static str,
    /// The words that this program prints in their place.
    pub specific: &'static str,
}

/// The next steps for which this program has a command or a flag.
pub const NEXT_STEPS: &[NextStep] = &[
    // net
    NextStep { general: "use certificates on both sides", specific: "pass --certs on both sides" },
    NextStep {
        general: "it has no certificate: give it one",
        specific: "it has no certificate: give it --certs",
    },
    NextStep { general: "give it one for its role", specific: "give it one from `synod cert`" },
    NextStep {
        general: "renew it, or correct the clock",
        specific: "renew it with `synod cert`, or correct the clock",
    },
    NextStep { general: "correct the directory of the certificates", specific: "correct --certs" },
    NextStep { general: "one issued as `client`", specific: "one from `synod cert create-client`" },
    NextStep {
        general: "one issued as `admin`",
        specific: "one from `synod cert create-client --admin`",
    },
    NextStep { general: "one issued as `node`", specific: "one from `synod cert create-node`" },
    NextStep {
        general: "one reply: ask for less at a time",
        specific: "one reply: read fewer keys at a time",
    },
    // wal
    NextStep {
        general: "initialize it once if this is a new node",
        specific: "pass --bootstrap once if this is a new node",
    },
    NextStep {
        general: "open it without initializing it",
        specific: "start it without --bootstrap",
    },
    NextStep {
        general: "nothing was changed: verify the log",
        specific: "nothing was changed: run `synod wal verify`",
    },
    NextStep {
        general: "take a backup with the program that wrote it, and restore that into a new store",
        specific: "run the binary that wrote it, take a backup with its `synod backup`, and then \
                   `synod restore` that into a new store",
    },
    // viewservice
    NextStep {
        general: "copy the data into a new store",
        specific: "see `synod wal export --help`",
    },
    NextStep {
        general: "An older copy may be in",
        specific: "`synod wal export` may find an older copy in",
    },
    // paxos and paxosrsm
    NextStep {
        general: "raise `snapshot_bytes` or write less",
        specific: "write less until it has caught up",
    },
    NextStep {
        general: "compare the states of the replicas",
        specific: "compare the replicas with `synod status`",
    },
    // shardmaster
    NextStep {
        general: "the latest configuration lists the groups",
        specific: "list the groups with `synod shard groups`",
    },
    NextStep { general: "or allow an empty configuration", specific: "or add --allow-empty" },
    NextStep { general: "rebuild it from the groups", specific: "use `synod node recover`" },
];

/// Returns `text` with each general next step replaced by the specific one.
pub(crate) fn make_specific(text: &str) -> String {
    let mut text = text.to_owned();
    for step in NEXT_STEPS {
        if text.contains(step.general) {
            text = text.replace(step.general, step.specific);
        }
    }
    text
}
