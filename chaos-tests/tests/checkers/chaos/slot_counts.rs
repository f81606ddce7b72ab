//! Protects: a run detects a status whose slot counts are wrong.

use serde_json::{Value, json};
use weir_chaos_tests::chaos::run::stopped_volumes::Table;

fn status(slots: [u64; 3]) -> Value {
    let row = |number: usize, status: &str| {
        json!({
            "name": format!("n{number}"), "id": format!("{number:016x}"), "zone": "a",
            "host": "", "weight": 1, "status": status, "slots": slots[number - 1],
        })
    };
    let rows = [row(1, "active"), row(2, "active"), row(3, "draining")];
    json!({"replicas": 2, "nodes": rows})
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn only_active_nodes_are_owners_and_slot_counts_must_match_the_status() {
        let table = Table::of(&status([16_384, 16_384, 0])).unwrap();
        assert_eq!(table.ids["n3"], 3);
        let mut owners = table.owners.of_hash(&[7; 32]).to_vec();
        owners.sort_unstable();
        assert_eq!(owners, [1, 2]);
        for wrong in [status([16_383, 16_384, 0]), json!({"replicas": 2})] {
            assert!(Table::of(&wrong).is_err(), "{wrong}");
        }
    }
}
