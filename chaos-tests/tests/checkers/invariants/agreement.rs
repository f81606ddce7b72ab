//! Protects: the checker detects nodes whose states differ.

use weir_chaos_tests::checkers::invariants::agreement::check;

#[test]
fn an_item_that_is_missing_or_different_on_one_node_is_found() {
    let state = |items: &[&str]| items.iter().map(ToString::to_string).collect();
    let with_third = |third| {
        let same = ["access: 1", "ref a"];
        check(&[("n1", state(&same)), ("n2", state(&same)), ("n3", third)])
    };
    with_third(state(&["access: 1", "ref a"])).unwrap();
    let missing = with_third(state(&["access: 1"])).unwrap_err().to_string();
    assert!(missing.contains("only on n1, n2: ref a"), "{missing}");
    let other = with_third(state(&["access: 2", "ref a"])).unwrap_err();
    assert!(other.to_string().contains("only on n3: access: 2"));
}
