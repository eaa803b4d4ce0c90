//! The runs of *Break a rule*. Here they keep all invariants. `cargo xtask mutants` requires that
//! each fails with the mutant after which it is named.

macro_rules! runs {
    ($($mutant:ident),*) => {$(
        #[test]
        fn $mutant() {
            let name = stringify!($mutant).replace('_', "-");
            crate::runs::check_script(&format!("runs/broken/{name}.txt"));
        }
    )*};
}

runs!(
    ignores_reported_votes,
    runs_duplicates,
    answers_a_get_without_its_backup,
    promotes_without_acknowledgement,
    serves_after_freeze,
    commits_before_the_last_vote,
    upgrade_ignores_holders
);
