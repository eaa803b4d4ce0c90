//! The five projects, and what the reader's crate for each of them consists of.

/// The folder of the reader's crates.
pub(crate) const MY_PROJECTS: &str = "my-projects";

/// The folder of the packages with the solutions, which a handout lacks.
pub(crate) const SOLUTIONS: &str = "tests/projects";

/// One project.
#[derive(Debug)]
pub(crate) struct Project {
    pub(crate) name: &'static str,
    /// The last chapter of the book that the project needs.
    pub(crate) chapter: &'static str,
    /// What the reader builds.
    pub(crate) summary: &'static str,
    /// The given layers that the stages run, directly or not. Their exercises must be written.
    pub(crate) runs_on: &'static [&'static str],
    /// Synod's crates that the reader's crate uses.
    pub(crate) crates: &'static [Dependency],
    /// The libraries from the registry that it starts with.
    pub(crate) libraries: &'static [Dependency],
    /// The crates that only the node uses. They are optional, so that a verdict does not build them.
    pub(crate) node_dependencies: &'static [Dependency],
    /// The body of the judge's `main`, which returns an `ExitCode`.
    pub(crate) judge_main: &'static str,
    /// The body of the node's `main`, which returns an `ExitCode`.
    pub(crate) node_main: &'static str,
    /// The node's arguments, unless `--run` is given others.
    pub(crate) node_arguments: &'static [&'static str],
}

/// A dependency, whose version or path is that in the repository's `Cargo.toml`.
#[derive(Debug)]
pub(crate) struct Dependency {
    pub(crate) name: &'static str,
    pub(crate) features: &'static [&'static str],
    /// Whether it keeps its default features, unless the repository turns them off.
    pub(crate) has_default_features: bool,
}

const fn plain(name: &'static str) -> Dependency {
    with(name, &[])
}

const fn with(name: &'static str, features: &'static [&'static str]) -> Dependency {
    Dependency { name, features, has_default_features: true }
}

/// The libraries of a design in async Rust.
const ASYNC_LIBRARIES: &[Dependency] = &[
    plain("anyhow"),
    with("futures-util", &["std"]),
    with("serde", &["derive"]),
    with("tokio", &["macros", "rt", "sync", "time"]),
    with("tracing", &["std"]),
];

/// The projects in the order of study.
pub(crate) const PROJECTS: [Project; 5] = [
    Project {
        name: "primary-backup",
        chapter: "3",
        summary: "a key/value store whose backup takes over when its primary fails",
        runs_on: &["viewservice", "wal"],
        crates: &[
            with("project", &["primary-backup"]),
            with("project-suites", &["primary-backup"]),
            plain("protocol"),
            plain("viewservice"),
        ],
        libraries: ASYNC_LIBRARIES,
        node_dependencies: &[],
        judge_main: "project_suites::primary_backup::judge::<my_primary_backup::MyDesign>()",
        node_main: "project::primary_backup::run::<my_primary_backup::MyDesign>()",
        node_arguments: &[],
    },
    Project {
        name: "consensus",
        chapter: "5, its last stages after 6",
        summary: "a consensus protocol, on which the stores then run",
        runs_on: &["wal", "paxosrsm"],
        crates: &[plain("consensus-suite"), plain("paxosrsm"), plain("protocol")],
        libraries: &[plain("bytes"), with("serde", &["derive"]), with("tracing", &["std"])],
        // Its default features add only Lua, which is slow to build.
        node_dependencies: &[Dependency { has_default_features: false, ..plain("synod") }],
        judge_main: "consensus_suite::judge_consensus(my_consensus::MyDesign::new)",
        node_main: r#"synod::main_with(synod::Parts::default().consensus("mine", my_consensus::MyDesign::new))"#,
        node_arguments: &["demo", "--store", "kv"],
    },
    Project {
        name: "replicated-store",
        chapter: "7",
        summary: "a key/value store on the log of `paxos`, with retries and snapshots",
        runs_on: &["wal", "paxos"],
        crates: &[
            with("project", &["replicated-store"]),
            with("project-suites", &["replicated-store"]),
            plain("paxos"),
            plain("protocol"),
        ],
        libraries: ASYNC_LIBRARIES,
        node_dependencies: &[],
        judge_main: "project_suites::replicated_store::judge::<my_replicated_store::MyDesign>()",
        node_main: "project::replicated_store::run::<my_replicated_store::MyDesign>()",
        node_arguments: &[],
    },
    Project {
        name: "sharded-store",
        chapter: "9",
        summary: "a key/value store whose shards move between groups while it serves",
        runs_on: &["wal", "paxos", "paxosrsm", "shardmaster"],
        crates: &[
            with("project", &["sharded-store"]),
            with("project-suites", &["sharded-store"]),
            plain("paxosrsm"),
            plain("protocol"),
            plain("shardmaster"),
        ],
        libraries: ASYNC_LIBRARIES,
        node_dependencies: &[],
        judge_main: "project_suites::sharded_store::judge::<my_sharded_store::MyDesign>()",
        node_main: "project::sharded_store::run::<my_sharded_store::MyDesign>()",
        node_arguments: &[],
    },
    Project {
        name: "transactions",
        chapter: "11",
        summary: "atomic, isolated transactions on the keys of several groups",
        runs_on: &["wal", "paxos", "paxosrsm"],
        crates: &[
            with("project", &["transactions"]),
            with("project-suites", &["transactions"]),
            plain("paxosrsm"),
            plain("protocol"),
        ],
        libraries: ASYNC_LIBRARIES,
        node_dependencies: &[],
        judge_main: "project_suites::transactions::judge::<my_transactions::MyDesign>()",
        node_main: "project::transactions::run::<my_transactions::MyDesign>()",
        node_arguments: &[],
    },
];

impl Project {
    /// Returns the name of the package with Synod's designs.
    pub(crate) fn solution_package(&self) -> String {
        format!("project-{}", self.name)
    }

    /// Returns the name of the reader's package.
    pub(crate) fn my_package(&self) -> String {
        format!("my-{}", self.name)
    }

    /// Returns the folder of the reader's package, as a path in the repository.
    pub(crate) fn my_folder(&self) -> String {
        format!("{MY_PROJECTS}/{}", self.name)
    }

    pub(crate) fn page(&self) -> String {
        format!("docs/projects/{}.md", self.name)
    }

    pub(crate) fn starter(&self) -> String {
        format!("crates/tools/project/starters/{}.rs", self.name)
    }
}
