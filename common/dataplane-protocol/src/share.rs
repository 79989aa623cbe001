//! The fair-share rule for bounded tables that several users fill: one user alone can take at most
//! three quarters of a table, so that other users can still add entries (R122).

/// Returns whether a user who has `user_entries` may add one more to a table in which
/// `total_entries` of `table_capacity` are taken. The last quarter of the table is reserved for
/// users who have less than a quarter. So one user alone can take three quarters, and no more.
pub const fn is_user_within_table_fair_share(
    table_capacity: usize,
    total_entries: usize,
    user_entries: usize,
) -> bool {
    let quarter = table_capacity.div_ceil(4);
    user_entries < quarter || total_entries + quarter < table_capacity
}

#[test]
fn one_user_leaves_quarter_of_table_free() {
    for size in 2..100_usize {
        let taken = (0..size).take_while(|n| is_user_within_table_fair_share(size, *n, *n)).count();
        assert_eq!(taken, (size - size.div_ceil(4)).max(1), "of {size}");
        assert!(is_user_within_table_fair_share(size, size - 1, 0));
    }
}
