//! The linked list with undo that the linearization search uses for backtracking.

use crate::search::DancingLinks;

fn members(links: &DancingLinks) -> Vec<u32> {
    std::iter::successors(links.first(), |index| links.successor(*index)).collect()
}

#[test]
fn restore_undoes_removals_in_reverse_order() {
    let mut links = DancingLinks::new(6, [4, 1, 0, 5]);
    for index in [1, 4, 5, 2, 0] {
        links.remove(index);
    }
    assert!(members(&links).is_empty());
    for index in [0, 2, 5] {
        links.restore(index);
    }
    assert_eq!(members(&links), vec![0, 5]);
    links.restore(4);
    links.restore(1);
    assert_eq!(members(&links), vec![4, 1, 0, 5]);
}
