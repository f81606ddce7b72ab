//! Counts the elements that depend on each cause, directly or not.

/// Returns for each cause the number of elements from which a path of `edges` leads to it,
/// including itself. All elements must be reachable from element 0.
///
/// A search from each cause would take minutes if thousands of elements are causes, as after a
/// change to the whole project. So each pass over the edges handles 64 causes, one in each bit.
pub(super) fn count(edges: &[Vec<u32>], causes: &[usize]) -> Vec<usize> {
    let order = dependencies_first(edges);
    let mut counts = vec![0; causes.len()];
    for (causes, counts) in causes.chunks(64).zip(counts.chunks_mut(64)) {
        let mut reached = vec![0_u64; edges.len()];
        for (bit, cause) in causes.iter().enumerate() {
            reached[*cause] = 1 << bit;
        }
        for &element in &order {
            let below = edges[element].iter().map(|edge| reached[*edge as usize]);
            let mut bits = below.fold(reached[element], |all, more| all | more);
            reached[element] = bits;
            while bits != 0 {
                counts[bits.trailing_zeros() as usize] += 1;
                bits &= bits - 1;
            }
        }
    }
    counts
}

/// Orders the elements so that each follows its dependencies. Only forged artifacts can form a
/// cycle, which is cut where the search meets it.
fn dependencies_first(edges: &[Vec<u32>]) -> Vec<usize> {
    let mut order = Vec::new();
    let mut is_entered = vec![false; edges.len()];
    let mut stack = vec![(0, edges[0].iter())];
    is_entered[0] = true;
    while let Some((element, rest)) = stack.last_mut() {
        match rest
            .map(|rest| *rest as usize)
            .find(|number| !is_entered[*number])
        {
            Some(next) => {
                is_entered[next] = true;
                stack.push((next, edges[next].iter()));
            }
            None => {
                order.push(*element);
                stack.pop();
            }
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_element_counts_once_however_many_paths_lead_to_a_cause() {
        let diamond = [vec![3, 1, 2], vec![3], vec![1, 3], vec![]];
        assert_eq!(count(&diamond, &[3, 1, 2, 0]), [4, 3, 2, 1]);
        let cycle = [vec![1], vec![2], vec![1]];
        assert_eq!(count(&cycle, &[2]), [3]);
    }
}
