//! Runs the judge of a project, for the tests of the packages beside this file.

#![allow(dead_code, reason = "each package uses a part")]

use std::process::Command;

/// The size of the screen that the explanation of a failure must fit.
const MAX_LINES: usize = 45;
const MAX_COLUMNS: usize = 120;
/// The CPU time of a run, as in `cargo xtask project`.
const CPU_SECONDS: u64 = 20;

/// A judge, with the design that it judges.
#[derive(Clone, Copy)]
pub(crate) struct Judge {
    design: &'static str,
    cpu_seconds: u64,
}

/// A line of the judge's list.
struct Test {
    /// The number of the stage, from 1.
    stage: usize,
    name: String,
    seeds: u64,
}

/// The first run that has failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) stage: usize,
    pub(crate) explanation: String,
    /// The command that repeats the run.
    replay: String,
}

impl Judge {
    /// Returns the judge of this package's project.
    pub(crate) const fn new(design: &'static str) -> Self {
        Self { design, cpu_seconds: CPU_SECONDS }
    }

    /// Lowers the CPU time of a run, so that a design that spins is stopped sooner.
    pub(crate) const fn with_cpu_seconds(self, cpu_seconds: u64) -> Self {
        Self { cpu_seconds, ..self }
    }

    /// Requires that the design passes one stage. A shallow run tries one seed of each test.
    pub(crate) fn assert_passes_stage(self, stage: usize) {
        let mut tests = self.tests();
        tests.retain(|test| test.stage == stage);
        assert!(!tests.is_empty(), "there is no stage {stage}");
        self.assert_passes_tests(tests);
    }

    /// Requires that the design passes all stages. A shallow run tries one seed of each test.
    pub(crate) fn assert_passes(self) {
        self.assert_passes_tests(self.tests());
    }

    /// Requires that a whole verdict first fails in `stage`, with an explanation that has `reason`.
    pub(crate) fn assert_fails(self, stage: usize, reason: &str) {
        let failure = self.first_failure(&self.tests()).expect("the design has passed");
        let Failure { explanation, replay, .. } = &failure;
        assert_eq!(failure.stage, stage, "{explanation}\n{replay}");
        assert!(explanation.contains(reason), "`{reason}` is missing in:\n{explanation}\n{replay}");
    }

    /// Requires that a seed of the last test gives the same run twice, and that another seed does not.
    pub(crate) fn assert_seed_repeats_its_run(self) {
        let test = self.tests().pop().expect("there are tests");
        let fingerprint = |seed| self.run(&test.name, seed).expect("the design passes");
        let first = fingerprint(0);
        assert_eq!(first, fingerprint(0));
        assert_ne!(first, fingerprint(1));
    }

    fn assert_passes_tests(self, mut tests: Vec<Test>) {
        if simulator::is_shallow() {
            for test in &mut tests {
                test.seeds = 1;
            }
        }
        if let Some(Failure { stage, explanation, replay }) = self.first_failure(&tests) {
            panic!("stage {stage} has failed\n{explanation}\nreplay: {replay}");
        }
    }

    fn first_failure(self, tests: &[Test]) -> Option<Failure> {
        for Test { stage, name, seeds } in tests {
            for seed in 0..*seeds {
                if let Err(explanation) = self.run(name, seed) {
                    let project = project();
                    let design = self.design;
                    let replay = format!(
                        "cargo xtask project {project} --design {design} --replay {name} --seed {seed}"
                    );
                    return Some(Failure { stage: *stage, explanation, replay });
                }
            }
        }
        None
    }

    /// Makes one run, and returns its fingerprint or the explanation of its failure.
    fn run(self, test: &str, seed: u64) -> Result<String, String> {
        let script = format!("ulimit -S -t {} && exec \"$0\" \"$@\"", self.cpu_seconds);
        let mut command = Command::new("sh");
        command
            .args(["-c", &script, &judge_path(), test, &seed.to_string()])
            .env("DESIGN", self.design);
        let output = command.output().expect("the judge starts");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(text.lines().last().expect("a fingerprint").to_owned());
        }

        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            output.status.code(),
            Some(1),
            "{test} {seed}: {}\n{text}{errors}",
            output.status
        );
        let fits_screen = text.lines().count() <= MAX_LINES
            && text.lines().all(|line| line.chars().count() <= MAX_COLUMNS);
        assert!(text.starts_with("Broken rule: ") && fits_screen, "a bad explanation:\n{text}");
        Err(text)
    }

    fn tests(self) -> Vec<Test> {
        let mut command = Command::new(judge_path());
        let output = command.arg("--list").env("DESIGN", self.design).output();
        let list = String::from_utf8(output.expect("the judge starts").stdout).expect("text");

        let mut titles = Vec::new();
        let mut tests = Vec::new();
        for line in list.lines() {
            let [title, name, seeds] = line.split('\t').collect::<Vec<_>>()[..] else {
                panic!("a bad line in the list: {line}");
            };
            if titles.last() != Some(&title) {
                titles.push(title);
            }
            let seeds = seeds.parse().expect("a number of seeds");
            tests.push(Test { stage: titles.len(), name: name.to_owned(), seeds });
        }
        assert!(!tests.is_empty(), "the judge lists no tests");
        tests
    }
}

fn project() -> &'static str {
    env!("CARGO_PKG_NAME").trim_start_matches("project-")
}

fn judge_path() -> String {
    simulator::binary_path(&format!("judge-{}", project()))
}
