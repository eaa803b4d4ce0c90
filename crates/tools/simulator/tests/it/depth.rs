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
