//! The linked list of the search.

use crate::links::Links;

fn members(links: &Links) -> Vec<u32> {
    std::iter::successors(links.first(), |this| links.after(*this)).collect()
}

#[test]
fn leaving_and_returning_restores_the_order() {
    let mut links = Links::new(6, [4, 1, 0, 5]);
    for this in [1, 4, 5, 2, 0] {
        links.leave(this);
    }
    assert!(members(&links).is_empty());
    for this in [0, 2, 5] {
        links.return_last(this);
    }
    assert_eq!(members(&links), vec![0, 5]);
    links.return_last(4);
    links.return_last(1);
    assert_eq!(members(&links), vec![4, 1, 0, 5]);
}
