//! Protects: every mutant still fits the sources, and one that does not is reported.

use weir_chaos_tests::{
    chaos::mutants::{
        fit::{Sources, check, mismatches, read_sources},
        table::{self, Mutant},
    },
    harness::program,
};

#[test]
fn the_table_of_mutants_fits_the_sources() {
    let root = program::workspace();
    let mutants = table::load(root).unwrap();
    let fits = check(&mutants, &read_sources(root).unwrap());
    fits.unwrap_or_else(|error| panic!("{error}"));
}

fn errors_of(mutant: &Mutant, files: &[(&str, &str)]) -> String {
    let files = files.iter();
    let sources: Sources = files
        .map(|(file, text)| ((*file).into(), (*text).into()))
        .collect();
    mismatches(std::slice::from_ref(mutant), &sources).join("\n")
}

#[test]
fn changed_moved_or_renamed_code_is_reported_with_its_mutant() {
    let mutant: Mutant = toml::from_str(
        r#"
        name = "Early"
        breaks = "an answer comes early"
        package = "weir-raft"
        suite = "lib"
        test = "quorum::tests::waits"
        [[edit]]
        file = "cluster/raft/src/quorum.rs"
        find = "acks > 1"
        replace = 'acks > 1 || crate::mutant("Early")'
        "#,
    )
    .unwrap();
    let file = "cluster/raft/src/quorum.rs";
    let good = "if acks > 1 {}\nfn waits() {}";
    assert_eq!(errors_of(&mutant, &[(file, good)]), "");
    let changed = "fn waits() {}";
    assert_eq!(
        errors_of(&mutant, &[(file, changed)]),
        format!("mutant Early: `find` occurs 0 times in {file}; it was \"acks > 1\"")
    );
    assert_eq!(
        errors_of(
            &mutant,
            &[(file, changed), ("cluster/raft/src/moved.rs", good)]
        ),
        format!(
            "mutant Early: `find` occurs 0 times in {file}; \
             it occurs once in cluster/raft/src/moved.rs"
        )
    );
    let errors = errors_of(&mutant, &[(file, &good.repeat(2))]);
    assert!(errors.contains("occurs 2 times"), "{errors}");
    let errors = errors_of(&mutant, &[(file, "if acks > 1 {}")]);
    assert!(
        errors.contains("no test quorum::tests::waits in lib of weir-raft"),
        "{errors}"
    );
    let mut renamed = mutant;
    renamed.name = "Late".into();
    let errors = errors_of(&renamed, &[(file, good)]);
    assert!(
        errors.contains("does not call crate::mutant(\"Late\")"),
        "{errors}"
    );
}
