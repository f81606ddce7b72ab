//! Names of the guarantees P1 to P14, as in `docs/guarantees.md`.

/// Number and name of each guarantee.
pub(crate) const GUARANTEES: [(&str, &str); 14] = [
    ("P1", "durable blobs"),
    ("P2", "fault tolerance"),
    ("P3", "durable refs"),
    ("P4", "ref consistency"),
    ("P5", "verified bytes"),
    ("P6", "present means readable"),
    ("P7", "complete or absent"),
    ("P8", "withdrawals"),
    ("P9", "safe membership changes"),
    ("P10", "fail stop"),
    ("P11", "bounded resources"),
    ("P12", "honest answers"),
    ("P13", "access control"),
    ("P14", "clock independence"),
];

/// Returns the name of a guarantee by its number, such as `durable blobs` for `P1`.
#[must_use]
pub(crate) fn guarantee_name(number: &str) -> Option<&'static str> {
    let promise = GUARANTEES.iter().find(|(known, _)| *known == number);
    promise.map(|(_, name)| *name)
}

/// Adds the names to a list of guarantee numbers: `P1, P2` becomes `P1 durable blobs, P2 fault
/// tolerance`. A number that this version does not know is left without a name.
#[must_use]
pub(crate) fn guarantees_text(numbers: &str) -> String {
    let named = numbers
        .split(", ")
        .map(|number| match guarantee_name(number) {
            Some(name) => format!("{number} {name}"),
            None => number.to_owned(),
        });
    named.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_are_those_of_the_guarantees() {
        let document = include_str!("../../../../docs/guarantees.md");
        // Each guarantee begins like `**P1 Durable blobs.**`, alone or in a list.
        let headings = document.lines().filter_map(|line| {
            let heading = line.trim_start_matches("- ").strip_prefix("**P")?;
            let (number, name) = heading.split_once(".**")?.0.split_once(' ')?;
            Some((format!("P{number}"), name.to_lowercase()))
        });
        let mut documented: Vec<_> = headings.collect();
        documented.sort_by_key(|(number, _)| number[1..].parse::<u32>().unwrap());
        let known = GUARANTEES.map(|(number, name)| (number.to_owned(), name.to_owned()));
        assert_eq!(documented, known);
    }

    #[test]
    fn numbers_are_followed_by_names() {
        assert_eq!(
            guarantees_text("P1, P2"),
            "P1 durable blobs, P2 fault tolerance"
        );
        assert_eq!(guarantees_text("P99"), "P99");
    }
}
