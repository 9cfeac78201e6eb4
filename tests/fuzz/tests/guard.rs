//! That a hunt would notice: what goes wrong out of sight.
#![allow(clippy::disallowed_methods, reason = "a panic in another thread is what is looked for")]

use xsan_fuzz::{Outcome, Target, guard};

const FINE: Outcome = Outcome { accepted: true, shape: 0 };

fn target(run: fn(&[u8]) -> Outcome) -> Target {
    Target { name: "test", sample: |_| Vec::new(), repair: |_| {}, run, memory_max: 1 << 20 }
}

#[test]
fn a_panic_that_nobody_passes_on_and_memory_that_is_given_back_are_noticed() {
    let elsewhere = target(|_| {
        std::thread::spawn(|| panic!("out of sight")).join().ok();
        FINE
    });
    assert!(guard::run(&elsewhere, &[]).is_err_and(|what| what.contains("out of sight")));
    let greedy = target(|_| {
        drop(std::hint::black_box(vec![1u8; 2 << 20]));
        FINE
    });
    assert!(guard::run(&greedy, &[]).is_err_and(|what| what.contains("bytes of memory")));
    assert_eq!(guard::run(&target(|_| FINE), &[]), Ok(FINE), "one failure is not told twice");
}
