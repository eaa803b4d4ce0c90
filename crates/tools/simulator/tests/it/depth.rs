//! The seeds that a test gets at each depth.

use simulator::Depth;

#[test]
fn shallow_run_has_a_tenth_of_the_seeds_but_up_to_four_stay() {
    let seeds = [1, 3, 10, 200].map(|count| Depth::Shallow.seeds(count));
    assert_eq!(seeds, [0..1, 0..3, 0..4, 0..20]);
}

#[test]
#[ignore = "a part of the next test"]
fn seeds_are_printed() {
    println!("seeds {:?}, few: {}", simulator::seed_range(200), simulator::has_few_seeds());
}

#[test]
fn environment_chooses_the_depth() {
    for (depth, expected) in [
        ("shallow", "seeds 0..20, few: true"),
        ("full", "seeds 0..200, few: false"),
        ("soak", "seeds 0..4000, few: false"),
        ("soak:2", "seeds 8000..12000, few: false"),
        ("deep", "SYNOD_DEPTH must be shallow, full, soak or soak:ROUND"),
    ] {
        let printed = simulator::run_test("depth::seeds_are_printed", "SYNOD_DEPTH", depth).printed;
        assert!(printed.contains(expected), "{depth}: {printed}");
    }
}

#[test]
#[ignore = "a part of the next test"]
fn one_seed_is_run() {
    assert!(!simulator::seed_range(1).is_empty());
}

#[test]
fn only_a_test_that_depends_on_the_depth_says_so() {
    for (test, does_matter) in
        [("depth::seeds_are_printed", true), ("depth::one_seed_is_run", false)]
    {
        let file = std::env::temp_dir().join(format!("depth-matters-{}", std::process::id()));
        let mut run = std::process::Command::new(std::env::current_exe().unwrap());
        run.args([test, "--exact", "--ignored"])
            .env("SYNOD_DEPTH", "shallow")
            .env("SYNOD_DEPTH_MATTERS", &file);
        assert!(run.env_remove("SYNOD_SEED").output().unwrap().status.success());
        assert_eq!(std::fs::remove_file(file).is_ok(), does_matter, "{test}");
    }
}
