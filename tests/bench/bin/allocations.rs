//! Runs the `allocations` row of [`redlock_tests::bench`]: `cargo bench -p redlock-tests -- allocations`. The
//! row has its own binary, because the allocator that counts allocations would slow down the other rows.

fn main() {
    redlock_tests::bench::run(Some(|work| allocation_counter::measure(work).count_total));
}
