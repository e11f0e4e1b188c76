use super::*;

#[test]
fn only_the_separator_makes_a_group() {
    assert_eq!(
        Vec::from_iter(fixed_limits("a-b--c--d", 16)),
        [("a-b", 16), ("a-b--c", 12), ("a-b--c--d", 9)]
    );
    assert_eq!(["a-b", "a--b--c"].map(prefix), [None, Some("a--b")]);
    assert_eq!(
        ["a", "a--b", "a-b", "ab--c"].map(|tenant| is_member(tenant, "a")),
        [true, true, false, false]
    );
}

#[test]
fn members_add_nothing_to_a_limit_and_leave_room_for_each_other() {
    let mut owners: Vec<&str> = Vec::new();
    let taken = ["a--x--1", "a--x--2", "a--x", "a--y", "a", "a--z", "b"].map(|tenant| {
        let before = owners.len();
        while has_room(tenant, owners.iter().copied(), 64) {
            owners.push(tenant);
        }
        owners.len() - before
    });

    assert_eq!(taken, [36, 9, 3, 12, 4, 0, 64]);
}

#[test]
fn largest_member_of_the_largest_group_goes_first() {
    let mut usage = Usage::from_iter([("a", 1), ("a--x--1", 4), ("a--x--2", 3), ("a--y", 5), ("b", 10)]);
    assert_eq!(usage.largest(), Some((13, "a--x--1")));

    usage.subtract("a--x--1", 4);
    assert_eq!(usage.largest(), Some((10, "b")));

    usage.subtract("b", 10);
    assert_eq!(usage.largest(), Some((9, "a--y")));
}

#[test]
fn small_members_keep_what_they_have() {
    let usage = Usage::from_iter([("a", 10), ("a--x--1", 35), ("a--x--2", 35), ("a--y", 40)]);

    assert_eq!(usage.over_fair_part("a", 100), [("a--x--1", 25), ("a--x--2", 25)]);
    assert!(usage.over_fair_part("a", 120).is_empty());
}
